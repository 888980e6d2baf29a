"""Batches: the inputs of one `Task.map` call, and their outcomes.

A batch consists of one record and a run for each chunk. It has no coordinator. Chunks are started in the
same commit that updates the record, which counts the chunks and holds a hash chain of their digests. So a
caller that maps the same inputs again, or concurrently, starts only the chunks that are missing.
"""

import asyncio
import functools
import hashlib
import itertools
import math
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sized
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from ..codec import UNENCODABLE, Codec, combined, record_decoder
from ..concurrency.background import backoff_s
from ..concurrency.synchronous import Presence, Synchronous, sync_types
from ..effects import PLAIN, recorded
from ..errors import Cancelled, Conflict, InvalidArgument, KeyReused, NotFound
from ..maps.draft import Draft
from ..ports.context import Principal, current
from ..replay.commands import digest
from ..runs import control
from ..runs.client import Runs
from ..runs.encoding import decode_run
from ..runs.history import with_result_loaded
from ..runs.options import MAX_ATTRIBUTES, RunOptions
from ..runs.payloads import INLINE_BYTES
from ..runs.starting import Start, draft_start
from ..runs.state import Chunk, RunRecord, Status, checked_id, encode, path_of
from ..runs.watching import in_time, wait_until_settled
from ..storage.commits import size_of
from ..storage.contention import Attempts
from .chunks import Chunks, Outcomes
from .handle import in_several_commits, read_result
from .hooks import with_context
from .workflow import DeclaredWorkflow

MAX_CHUNK = 5000
_DEFAULT_CHUNKS = 200
"""The default number of chunks.

There are enough for a slow node to take fewer than the others, and few enough that their commits are
negligible.
"""
_MAX_TOGETHER = 25
"""How many chunks are started in one commit, or read at the same time."""
_MAX_TOGETHER_BYTES = 128 * 1024
_MAX_KEYS_PER_CHUNK = 8 + MAX_ATTRIBUTES
"""The room in a commit for a chunk's record and its index entries, and for the record of the batch."""
_MAX_CONCURRENT_CANCELS = 20
_MAX_ID = 100


class Progress(msgspec.Struct, frozen=True):
    """How many inputs of a batch have succeeded and failed. Only finished chunks are counted."""

    done: int
    failed: int
    total: int | None
    """The number of inputs, or None until all inputs are stored."""


class BatchRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The stored state of a batch, apart from the runs of its chunks."""

    created: float
    size: int
    """The most inputs in one chunk, or 0 if the chunk size grows with the batch."""
    principal: Principal | None = None
    chunks: int = 0
    inputs: int = 0
    digest: bytes = b""
    is_whole: bool = False
    is_cancelled: bool = False

    @property
    def links(self) -> int:
        """The length of the hash chain in `digest`: a link per chunk, and one for the end of the inputs."""
        return self.chunks + self.is_whole


read_batch: Callable[[bytes], BatchRecord] = record_decoder(BatchRecord, "a batch of a task")


class Batch[R](Synchronous):
    """A reference to a batch. It works on any node, and in any connected process.

    The methods raise `NotFound` if the batch does not exist. A batch is retained for `keep_runs_s` after its
    start, by default a week.
    """

    def __init__(self, task: DeclaredWorkflow[..., Any], id_: str) -> None:
        """Only Coterie calls this constructor."""
        if len(checked_id("a batch", id_).encode()) > _MAX_ID:
            raise InvalidArgument(f"the id of a batch must have at most {_MAX_ID} bytes, got {id_!r:.60}")
        self.id: str = id_
        """The id of the batch."""
        self._presence: Presence = task.presence
        self._task = task

    if TYPE_CHECKING:

        @property
        def sync(self) -> sync_types.BlockingBatch[R]:
            """The same object for code that is not `async`. Its methods block."""
            ...

    def __repr__(self) -> str:
        return f"<batch {path_of(self._task.name, self.id)}>"

    @property
    def _path(self) -> str:
        return path_of(self._task.name, self.id)

    def _chunk_id(self, number: int) -> str:
        return f"{self.id}~{number}"

    def _chunk_path(self, number: int) -> str:
        return path_of(self._task.name, self._chunk_id(number))

    async def _record(self) -> BatchRecord:
        runs = self._task.runs()
        entry = await runs.store.get(self._key(runs))
        return self._accessible(runs, None if entry is None else entry.value)

    def _key(self, runs: Runs) -> str:
        return runs.keys.batches + self._path

    def _accessible(self, runs: Runs, value: bytes | None) -> BatchRecord:
        if value and runs.may_access(self._task.name, self.id, (record := read_batch(value)).principal):
            return record
        raise NotFound(f"there is no batch {self._path}", hint="by default, a batch is kept for a week")

    async def progress(self) -> Progress:
        """Return the batch's progress, without waiting."""

        async def read() -> Progress:
            return await progress_of(self._task.runs(), self._path, await self._record())

        return await recorded(f"progress of {self._path}", read, Progress)

    async def results(self) -> AsyncIterator[R | Exception]:
        """Yield the result or the error of each input, in input order, as soon as it is available.

        A yielded error is the one that `await task(input)` would raise. The iterator itself raises `Parked`
        if a chunk is parked. If the batch was cancelled while its inputs were being sent, the iterator raises
        `Cancelled` after the last stored input. If the caller stops iterating, the batch continues.
        """
        async for outcomes in self._outcomes():
            for outcome in outcomes:
                yield outcome

    async def reduce[A](self, function: Callable[[A, R], A], initial: A) -> A:
        """Fold the results in input order, in the calling process. Raises the first error of any input."""
        async for outcomes in self._outcomes(strict=True):
            initial = functools.reduce(function, outcomes, initial)
        return initial

    async def _outcomes(self, *, strict: bool = False) -> AsyncIterator[list[Any]]:
        runs = self._task.runs()
        record = await self._record()
        first = 0
        ended: dict[str, RunRecord] = {}
        for number in itertools.count():
            if record.links <= number:
                late = (
                    f"not all inputs of the batch {self._path} are stored; if their sender died, "
                    "call map again"
                )
                record = await in_time(self._wait_for_more(number), late)
            if number == record.chunks:
                return
            path = self._chunk_path(number)
            if path not in ended:
                ended = await self._ended_chunks(runs, range(number, record.chunks)[:_MAX_TOGETHER])
            run = ended.pop(path, None) or await wait_until_settled(runs, path)
            outcomes = await self._outcomes_of(runs, run)
            for at, cause in sorted(outcomes.failures.items()):
                error = runs.error_of(cause)
                error.add_note(f"for input {first + at} of the batch {self._path}")
                if strict:
                    raise error
                outcomes.results.insert(at, error)
            first += len(outcomes.results)
            yield outcomes.results

    async def _ended_chunks(self, runs: Runs, numbers: range) -> dict[str, RunRecord]:
        """Read some chunks at once. Return those that have succeeded, since any other may be retried."""
        keys = [runs.keys.record(self._chunk_path(number)) for number in numbers]
        entries = await asyncio.gather(*map(runs.store.get, keys))
        chunks = [decode_run(entry.value, runs.payload_hook) for entry in entries if entry is not None]
        return {run.path: run for run in chunks if run.status is Status.DONE}

    async def _outcomes_of(self, runs: Runs, run: RunRecord) -> Outcomes[Any]:
        if run.has_ended and run.outcome.cause is not None and run.request.chunk is not None:
            return Outcomes([], dict.fromkeys(range(run.request.chunk.inputs), run.outcome.cause))
        outcomes: Outcomes[Any] = read_result(self._task, await with_result_loaded(runs, run))
        return outcomes

    async def _wait_for_more(self, links: int) -> BatchRecord:
        """Wait until the sender has stored more than `links` links of the batch, and return the record."""
        polls = 0
        while (record := await self._record()).links <= links:
            if record.is_cancelled:
                raise Cancelled(f"the batch {self._path} was cancelled")
            polls += 1
            await asyncio.sleep(backoff_s(polls, first_s=0.01, longest_s=1.0))
        return record

    async def cancel(self) -> None:
        """Cancel the chunks that have not ended. All their inputs get `Cancelled`, even if they ran."""
        await in_several_commits(f"cancel the batch {self._path}", lambda *_: self._cancel())

    async def _cancel(self) -> None:
        runs = self._task.runs()
        async for _ in Attempts(runs.entropy):
            draft = Draft(runs.store)
            key = self._key(runs)
            record = self._accessible(runs, await draft.read(key))
            await draft.retain(key, encode(replace(record, is_cancelled=True)), runs.retention)
            if await runs.commit(draft, PLAIN) is not None:
                break
        else:
            raise Conflict(f"cannot cancel the batch {self._path}: too many concurrent changes")

        async def cancel(number: int) -> None:
            with suppress(NotFound):
                await control.cancel(runs, self._chunk_path(number))

        # Last first, or nodes would begin the next chunks meanwhile.
        numbers = reversed(range(record.chunks))
        while part := list(itertools.islice(numbers, _MAX_CONCURRENT_CANCELS)):
            await asyncio.gather(*map(cancel, part))

    async def _submit[A](
        self,
        chunks: Chunks,
        codec: Codec[A],
        inputs: Iterable[A],
        size: int | None,
        queue_key: str,
        *,
        is_replay: bool,
    ) -> None:
        """Implement `Task.map`. `codec` encodes one input. A replay only compares the inputs."""
        task, runs = self._task, self._task.runs()
        authorize = functools.partial(runs.operations.authorize, "start", task.name, self.id)
        authorize(None)  # The arguments of each input are checked below.
        authorizes_each_input = runs.operations.is_restricted and current().principal is not None
        if is_replay:
            await self._record()  # Raises if the batch has expired, because it must not run again.
        if size is None:
            size = math.ceil(len(inputs) / _DEFAULT_CHUNKS) if isinstance(inputs, Sized) else 0
        stored = None
        if (entry := await runs.store.get(self._key(runs))) is not None:
            stored = read_batch(entry.value)
            if not runs.may_access(task.name, self.id, stored.principal):
                hint = "include the user's name in the id"
                raise KeyReused(f"the id of the batch {self._path} is already in use", hint=hint)
            size = stored.size
        mine = BatchRecord(created=await runs.clock.now(), size=size, principal=current().principal)
        key = queue_key or (self.id if task.queue and task.queue._needs_keys else "")
        options = RunOptions(queue=task.queue, key=key, expires=task.expires)
        # A generator may be slow, so its chunks do not wait for each other.
        unsent = _Links(mine, most=_MAX_TOGETHER if isinstance(inputs, Sized) else 1)
        for arguments in _split_into_chunks(inputs, codec, size):
            given = _validated_inputs(chunks, arguments, mine.inputs)
            if authorizes_each_input:
                for value in given:
                    task.authorize_start(runs.operations.authorize, self.id, (value,), {})
            id_ = self._chunk_id(mine.chunks)
            chunk_digest = digest(f"the task {task.name}", given)
            chunk = Chunk(self._path, mine.inputs, len(given))
            start = Start(chunks, id_, arguments, chunk_digest, options, awaited=True, chunk=chunk)
            mine = _with_link(mine, chunk_digest, chunks=mine.chunks + 1, inputs=mine.inputs + len(given))
            unsent.add(mine, with_context(task.presence, start))
            if stored is not None and stored.links > mine.links:
                unsent.take()
            elif unsent.is_full:
                stored = await self._extend(runs, *unsent.take())
            await asyncio.sleep(0)
        if authorizes_each_input and not mine.inputs:
            authorize()
        unsent.records.append(_with_link(mine, b"", is_whole=True))
        await self._extend(runs, *unsent.take())

    async def _extend(self, runs: Runs, records: list[BatchRecord], starts: list[Start]) -> BatchRecord:
        """Take the stored record from the first of `records` to the last, and return the stored record."""
        while True:
            stored = await self._extend_by_a_commit(runs, records, starts)
            if stored.links >= records[-1].links:
                return stored

    async def _extend_by_a_commit(
        self, runs: Runs, records: list[BatchRecord], starts: list[Start]
    ) -> BatchRecord:
        key = self._key(runs)
        first = records[0]
        async for conflicts in Attempts(runs.entropy):
            draft = Draft(runs.store)
            last = records[-1]
            stored = first
            present = 0
            if (value := await draft.read(key)) or first.links:
                stored = self._accessible(runs, value)
                # Any difference in the inputs will show up in a later link.
                if stored.links > last.links and not last.is_whole:
                    return stored
                present = stored.links - first.links
                if not 0 <= present < len(records) or stored.digest != records[present].digest:
                    raise KeyReused(
                        f"the batch {self._path} was started with other inputs",
                        hint="pass the same inputs in the same order, or use a new id",
                    )
                if stored.links == last.links:
                    return stored
                if stored.is_cancelled:
                    raise Cancelled(f"the batch {self._path} was cancelled", hint="use a new id")
            for number, start in enumerate(starts[present:], present):
                if size_of(draft.as_commit()) + _MAX_KEYS_PER_CHUNK > runs.store.guarantees.max_commit_keys:
                    last = records[number]
                    break
                if not conflicts:  # The chunk is almost certainly new. If not, the commit fails.
                    draft.reads[runs.keys.record(start.path)] = None
                await draft_start(runs, draft, start)
            after = replace(last, created=stored.created, principal=stored.principal)
            await draft.retain(key, encode(after), runs.retention)
            if await runs.commit(draft, PLAIN) is not None:
                return after
        raise Conflict(f"cannot add to the batch {self._path}: too many concurrent changes")


class _Links:
    """The chunks that will be started in one commit, and the batch's record before and after each."""

    def __init__(self, before: BatchRecord, *, most: int) -> None:
        self.records = [before]
        self.starts: list[Start] = []
        self._most = most

    @property
    def is_full(self) -> bool:
        size = sum(len(start.arguments) for start in self.starts)
        return len(self.starts) >= self._most or size >= _MAX_TOGETHER_BYTES

    def add(self, after: BatchRecord, start: Start) -> None:
        self.records.append(after)
        self.starts.append(start)

    def take(self) -> tuple[list[BatchRecord], list[Start]]:
        taken = self.records, self.starts
        self.records, self.starts = self.records[-1:], []
        return taken


async def progress_of(runs: Runs, path: str, record: BatchRecord) -> Progress:
    """Return a batch's progress."""
    tally = await runs.storage.tally(path)
    return Progress(tally.inputs - tally.failed, tally.failed, record.inputs if record.is_whole else None)


def _with_link(record: BatchRecord, link: bytes, **changes: object) -> BatchRecord:
    return replace(record, digest=hashlib.blake2b(record.digest + link, digest_size=16).digest(), **changes)


def _split_into_chunks[A](inputs: Iterable[A], codec: Codec[A], size: int) -> Iterator[bytes]:
    """Yield the arguments of each chunk. Each input is encoded immediately, as a generator may mutate it."""
    rest = iter(inputs)
    count = 0
    encode_input = codec.encode
    while True:
        part: list[bytes] = []
        room = INLINE_BYTES - 1024
        # Without a `size`, the chunks grow: each takes about 2% as many inputs as came before it.
        for value in itertools.islice(rest, min(MAX_CHUNK, size or 1 + count // 50)):
            try:
                encoded = encode_input(value)
                part.append(encoded)
            except UNENCODABLE as error:
                raise InvalidArgument(f"input {count + len(part)} cannot be stored: {error}") from error
            room -= len(encoded)
            if room < 0:
                break
        if not part:
            return
        count += len(part)
        yield combined(part, lambda inputs: {"inputs": inputs})


def _validated_inputs(chunks: Chunks, arguments: bytes, first: int) -> tuple[object, ...]:
    try:
        return tuple(chunks.arguments.decode(arguments).inputs)
    except InvalidArgument as error:
        raise InvalidArgument(
            f"invalid input for {chunks.name} at index {first} or later: {error.__cause__}",
            hint="the earlier chunks continue. Correct the input, and map all inputs again with the same id",
        ) from error
