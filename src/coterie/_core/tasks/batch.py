"""Batches: the inputs of one `Task.map` call, and their outcomes.

A batch consists of one record and a run for each chunk. It has no coordinator. Each chunk is started in the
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

from ..codec import ENCODER, UNENCODABLE, Codec, record_decoder
from ..concurrency.background import backoff_s
from ..concurrency.synchronous import Presence, Synchronous, sync_types
from ..effects import PLAIN, recorded
from ..errors import Cancelled, Conflict, InvalidArgument, KeyReused, NotFound
from ..maps.draft import Draft
from ..ports.context import Principal, current
from ..replay.commands import digest
from ..runs import control
from ..runs.client import Runs
from ..runs.history import with_result_loaded
from ..runs.options import RunOptions
from ..runs.payloads import INLINE_BYTES
from ..runs.starting import Start, draft_start
from ..runs.state import Chunk, RunRecord, checked_id, encode, path_of
from ..runs.watching import in_time, wait_until_settled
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
        for number in itertools.count():
            if record.links <= number:
                late = (
                    f"not all inputs of the batch {self._path} are stored; if their sender died, "
                    "call map again"
                )
                record = await in_time(self._wait_for_more(number), late)
            if number == record.chunks:
                return
            path = path_of(self._task.name, self._chunk_id(number))
            run = await runs.read(path)
            if not run.is_settled:
                run = await wait_until_settled(runs, path)
            outcomes = await self._outcomes_of(runs, run)
            for at, cause in sorted(outcomes.failures.items()):
                error = runs.error_of(cause)
                error.add_note(f"for input {first + at} of the batch {self._path}")
                if strict:
                    raise error
                outcomes.results.insert(at, error)
            first += len(outcomes.results)
            yield outcomes.results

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
                await control.cancel(runs, path_of(self._task.name, self._chunk_id(number)))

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
        for arguments in _split_into_chunks(inputs, codec, size):
            given = _validated_inputs(chunks, arguments, mine.inputs)
            if authorizes_each_input:
                for value in given:
                    task.authorize_start(runs.operations.authorize, self.id, (value,), {})
            id_ = self._chunk_id(mine.chunks)
            chunk_digest = digest(f"the task {task.name}", given)
            chunk = Chunk(self._path, mine.inputs, len(given))
            before = mine
            start = Start(chunks, id_, arguments, chunk_digest, options, awaited=True, chunk=chunk)
            start = with_context(task.presence, start)
            mine = _with_link(mine, chunk_digest, chunks=mine.chunks + 1, inputs=mine.inputs + len(given))
            if stored is None or stored.links <= mine.links:
                stored = await self._extend(runs, before, mine, start)
            await asyncio.sleep(0)
        if authorizes_each_input and not mine.inputs:
            authorize()
        await self._extend(runs, mine, _with_link(mine, b"", is_whole=True), None)

    async def _extend(
        self, runs: Runs, before: BatchRecord, after: BatchRecord, start: Start | None
    ) -> BatchRecord:
        """Add a link to the stored record, unless it already has that link. Return the stored record."""
        key = self._key(runs)
        async for _ in Attempts(runs.entropy):
            draft = Draft(runs.store)
            if (value := await draft.read(key)) or before.links:
                stored = self._accessible(runs, value)
                # Any difference in the inputs will show up in a later link.
                if stored.links > after.links and start is not None:
                    return stored
                expected = after if stored.links == after.links else before
                if stored.links != expected.links or stored.digest != expected.digest:
                    raise KeyReused(
                        f"the batch {self._path} was started with other inputs",
                        hint="pass the same inputs in the same order, or use a new id",
                    )
                if expected is after:
                    return stored
                if stored.is_cancelled:
                    raise Cancelled(f"the batch {self._path} was cancelled", hint="use a new id")
                after = replace(after, created=stored.created, principal=stored.principal)
            if start is not None:
                await draft_start(runs, draft, start)
            await draft.retain(key, encode(after), runs.retention)
            if await runs.commit(draft, PLAIN) is not None:
                return after
        raise Conflict(f"cannot add to the batch {self._path}: too many concurrent changes")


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
        part: list[msgspec.Raw] = []
        room = INLINE_BYTES - 1024
        # Without a `size`, the chunks grow: each takes about 2% as many inputs as came before it.
        for value in itertools.islice(rest, min(MAX_CHUNK, size or 1 + count // 50)):
            try:
                encoded = encode_input(value)
                part.append(msgspec.Raw(encoded))
            except UNENCODABLE as error:
                raise InvalidArgument(f"input {count + len(part)} cannot be stored: {error}") from error
            room -= len(encoded)
            if room < 0:
                break
        if not part:
            return
        count += len(part)
        yield ENCODER.encode({"inputs": part})


def _validated_inputs(chunks: Chunks, arguments: bytes, first: int) -> tuple[object, ...]:
    try:
        return tuple(chunks.arguments.decode(arguments).inputs)
    except InvalidArgument as error:
        raise InvalidArgument(
            f"invalid input for {chunks.name} at index {first} or later: {error.__cause__}",
            hint="the earlier chunks continue. Correct the input, and map all inputs again with the same id",
        ) from error
