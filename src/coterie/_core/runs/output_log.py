"""How the outputs of a run are stored, written and read.

All outputs of a run share one append-only log. The owner writes each batch of items as a page, under the
run's fence. The same commit updates the `OutputState`, whose key is under that of the run's record, so that
one watch wakes the readers. Readers then fetch the pages from the Store, so a slow reader costs the run
nothing. When the run ends, the pages are merged into one archive, which expires with the run.
"""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from contextvars import Context
from functools import partial
from typing import Protocol

import msgspec
from msgspec.structs import replace

from ..codec import record_decoder
from ..concurrency.background import cancel_and_wait, wait_at_most
from ..effects import retry_during_outage
from ..errors import TooLarge
from ..ports.store import ABSENT, Check, Put
from ..storage.reading import pages
from .client import Runs
from .encoding import decode_run
from .payloads import INLINE_BYTES
from .state import encode
from .watching import watch_changes

_MAX_BYTES = 16 * 1024 * 1024
_BATCH_S = 0.05
"""The minimum time between two batches, unless a step is waiting for a flush."""
_ITEM_BYTES = 10
"""The overhead of a stored item in bytes, in addition to its value and its names."""


class OutputRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The stored form of an output item. A record without a value is a retraction."""

    id: int
    output: str
    step: str
    value: bytes | None


class OutputState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The stored state of a run's output log."""

    last: int = 0
    """The id of the last item."""
    size: int = 0
    """The approximate total size of the items, in bytes."""
    open: tuple[tuple[str, str], ...] = ()
    """The pairs of output and step whose items must be retracted if the step turns out to have no record."""
    dropped: int = 0
    """The id of the last item that was deleted. Only older logs have deleted items."""
    archive: bytes = b""
    """All items, as a payload, once the run has ended."""


read_output_state = record_decoder(OutputState, "the state of a run's output")
_read_page = record_decoder(list[OutputRecord], "the output of a run")


class _Owner(Protocol):
    """The part of a run that an `OutputWriter` needs."""

    runs: Runs
    path: str

    async def commit(self, puts: tuple[Put, ...], *checks: Check) -> bool: ...

    def is_finished(self, step: str) -> bool: ...


class OutputWriter:
    """Appends to the output log of a run that this node owns."""

    def __init__(self, run: _Owner, state: OutputState) -> None:
        self.state: OutputState = state
        """The state as it was last stored."""
        self._run = run
        self._last = state.last
        self._size = state.size
        self._open = dict.fromkeys(state.open)
        self._pending: list[OutputRecord] = []
        self._batched_size = state.size
        self._batch: asyncio.Task[None] | None = None  # The latest batch, which awaits the previous one.
        self._flush_requested = asyncio.Event()
        self._next_batch_at = 0.0

    @property
    def is_full(self) -> bool:
        """Whether the buffer is full, so that the caller must `flush` before it writes more."""
        return self._size - self._batched_size >= INLINE_BYTES

    def write(self, output: str, step: str, value: bytes) -> None:
        """Add a value to the next batch. Raises `TooLarge` if the log is at its limit."""
        if self._size + len(value) > _MAX_BYTES:
            raise TooLarge(
                f"the outputs of the run {self._run.path} have reached their limit of {_MAX_BYTES >> 20} MiB",
                hint="write less, or continue the work in another run",
            )
        self._open[output, step] = None
        self._append(output, step, value)

    async def retract(self, *steps: str) -> None:
        """Store a retraction in each output that one of `steps` has written to."""
        for output, step in list(self._open):
            if step in steps:
                del self._open[output, step]
                self._append(output, step, None)
        await self.flush()

    async def retract_unfinished(self) -> None:
        """Retract the items of all steps that will run again."""
        await self.retract(*(step for _, step in self._open if not self._run.is_finished(step)))

    async def reopen(self, archived: Sequence[OutputRecord]) -> None:
        """Store the items of a failed run as pages again, because the run is being retried."""
        run = self._run
        page: list[OutputRecord] = []
        size = 0
        for item in archived:
            page.append(item)
            size += len(encode(item))
            if size >= INLINE_BYTES or item is archived[-1]:
                await run.commit((self._put_page(page),))
                page = []
                size = 0
        self.state = replace(self.state, archive=b"")
        await run.commit((Put(run.runs.keys.output_state(run.path), encode(self.state)),))

    def _put_page(self, items: list[OutputRecord]) -> Put:
        runs = self._run.runs
        return Put(
            runs.keys.output_page(self._run.path, items[-1].id), runs.payload_hook.encode(encode(items))
        )

    async def flush(self) -> None:
        """Return once all items are stored. Raises `Lost` if the run has another owner."""
        if self._pending:
            self._flush_requested.set()
        if self._batch is not None:
            await asyncio.shield(self._batch)

    async def close(self) -> None:
        """Stop writing."""
        if self._batch is not None:
            await cancel_and_wait([self._batch])

    def _append(self, output: str, step: str, value: bytes | None) -> None:
        if not self._pending:
            self._batch = asyncio.create_task(self._store_batch(self._batch), context=Context())
        self._last += 1
        self._size += len(value or b"") + len(output) + len(step) + _ITEM_BYTES
        self._pending.append(OutputRecord(self._last, output, step, value))

    async def _store_batch(self, previous: asyncio.Task[None] | None) -> None:
        run = self._run
        runs = run.runs
        loop = asyncio.get_running_loop()
        if previous is not None:
            await previous
        pause_s = self._next_batch_at - loop.time()
        if pause_s > 0:
            await wait_at_most(self._flush_requested, pause_s)
        self._flush_requested.clear()
        self._next_batch_at = loop.time() + _BATCH_S
        items = self._pending
        self._pending = []
        self._batched_size = self._size
        self._open = {(output, step): None for output, step in self._open if not run.is_finished(step)}
        state = OutputState(self._last, self._size, tuple(self._open), self.state.dropped)
        page = self._put_page(items)
        # The check rejects a delayed duplicate of this commit, which would restore an older state.
        await run.commit(
            (page, Put(runs.keys.output_state(run.path), encode(state))), Check(page.key, ABSENT)
        )
        self.state = state


async def read_items(runs: Runs, path: str, state: OutputState, after: int = 0) -> list[OutputRecord]:
    """Return consecutive items after the id `after`. The last may be missing if the run has just ended."""
    items: list[OutputRecord] = []
    if state.archive:
        items = _read_page(await runs.payloads(path).read(state.archive))
        return [item for item in items if item.id > after]
    after = max(after, state.dropped)
    prefix = runs.keys.output_pages(path)
    start = runs.keys.output_page(path, after)
    async for entries in pages(runs.store, prefix, after=start):
        for entry in entries:
            page = _read_page(runs.payload_hook.decode(entry.value))
            if page[0].id > after + len(items) + 1:  # The owner is deleting the pages.
                return items
            items += (item for item in page if item.id > after)
    return items


async def last_items(runs: Runs, path: str, count: int) -> list[OutputRecord]:
    """Return the last `count` items that a run has written, to any of its outputs."""
    entry = await runs.store.get(runs.keys.output_state(path))
    if entry is None:
        return []
    state = read_output_state(entry.value)
    return await read_items(runs, path, state, after=max(0, state.last - count))


async def follow_output(runs: Runs, path: str, after: int) -> AsyncGenerator[list[OutputRecord]]:
    """Yield the items after the id `after` as they are stored, until the run ends or is parked."""
    async with aclosing(watch_changes(runs, path)) as changes:
        async for change in changes:
            if change.value is None:
                continue
            if change.key == runs.keys.record(path) and decode_run(change.value).is_settled:
                return
            if change.key != runs.keys.output_state(path):
                continue
            state = read_output_state(change.value)
            if state.last > after:
                read = partial(read_items, runs, path, state, after)
                items = await retry_during_outage(read, runs.entropy.random)
                if items:
                    after = items[-1].id
                yield items
