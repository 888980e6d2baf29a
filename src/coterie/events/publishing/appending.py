"""`Appender`: batches concurrently published events into one append to the Log."""

import asyncio
import copy
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from itertools import chain

import msgspec

from coterie._core.concurrency.background import cancel_and_wait
from coterie._core.ports.log import Record
from coterie.engines.api.queue import Unroutable
from coterie.errors import CoterieError, InvalidArgument, Outcome, Overloaded, Unavailable

MAX_APPEND_BYTES = 800_000
"""The maximum size of one append to the Log. Only a single large record may exceed it."""
_MAX_WAITING_BYTES = 32 * 1024 * 1024
_RECORD_BYTES = 200
"""The approximate overhead of one record, in memory and in a request."""


def size_of(record: Record) -> int:
    """Return about how many bytes a record takes."""
    size = _RECORD_BYTES + len(record.value) + len(record.key)
    for name, text in record.headers:
        size += len(name) + len(text)
    return size


def chunks[T](
    items: Iterable[T], size: Callable[[T], int], max_bytes: int, most: float = math.inf
) -> Iterator[list[T]]:
    """Yield lists of up to `most` items and `max_bytes`. A larger item gets a list of its own."""
    chunk: list[T] = []
    total = 0
    for item in items:
        total += size(item)
        if chunk and (total > max_bytes or len(chunk) >= most):
            yield chunk
            chunk = []
            total = size(item)
        chunk.append(item)
    if chunk:
        yield chunk


class _Batch(msgspec.Struct):
    records: list[Record] = []
    futures: dict[int, asyncio.Future[None]] = {}
    """The future of each publish, by the position of its last record."""
    size: int = 0


class Appender:
    """Appends to one partition, one batch at a time, so that events keep their order.

    There is no linger timer: a batch holds the records that were added while the previous one was in flight.
    """

    def __init__(self, name: str, append: Callable[[Sequence[Record]], Awaitable[object]], most: int) -> None:
        self._name = name
        self._append = append
        self._most = most
        self._loop = asyncio.get_running_loop()
        self._batches: deque[_Batch] = deque()
        self._size = 0
        self._task: asyncio.Task[None] | None = None

    @property
    def load(self) -> float:
        """How full the queue of unsent records is, as a fraction of its limit."""
        return self._size / _MAX_WAITING_BYTES

    def add(self, record: Record) -> None:
        """Queue a record. Raises `Overloaded` if too many wait."""
        batches = self._batches
        size = size_of(record)
        if self._size > _MAX_WAITING_BYTES:
            raise Overloaded(
                f"too many pending events for {self._name}: {self._size} bytes",
                hint="publish fewer events at once, or use publish_many, which waits for the engine",
            )
        if (
            not batches
            or len(batches[-1].records) >= self._most
            or batches[-1].size + size > MAX_APPEND_BYTES
        ):
            batches.append(_Batch())
            if self._task is None:
                self._task = self._loop.create_task(self._run(), name=f"appending to {self._name}")
        batch = batches[-1]
        batch.records.append(record)
        batch.size += size
        self._size += size

    def stored(self) -> asyncio.Future[None]:
        """Return a future that succeeds when all queued records are stored. Call it right after `add`."""
        future = self._loop.create_future()
        batch = self._batches[-1]
        batch.futures[len(batch.records) - 1] = future
        return future

    async def close(self) -> None:
        """Stop appending, and fail all pending publishes with `Unavailable`."""
        if self._task is not None:
            await cancel_and_wait([self._task])
        self._fail_queued(Unavailable("the node has stopped"))

    async def _run(self) -> None:
        batch = _Batch()
        try:
            while self._batches:
                batch = self._batches.popleft()
                self._size -= batch.size
                await self._append_part(batch, range(len(batch.records)))
                for future in batch.futures.values():
                    if not future.done():
                        future.set_result(None)
        except BaseException as error:
            failure = error if isinstance(error, Exception) else Unavailable("the node has stopped")
            _fail(batch, failure)
            # Later batches would overtake the failed events, or each wait for its own timeout.
            self._fail_queued(failure)
            if failure is not error:
                raise
        finally:
            self._task = None

    async def _append_part(self, batch: _Batch, part: range) -> None:
        """Append some records of a batch. If the Log refuses them, find the records that are at fault."""
        try:
            await self._append(batch.records[part.start : part.stop])
        except Unroutable as error:
            self._reject(batch, [part[position] for position in error.positions], error)
        except InvalidArgument as error:
            if error.outcome is not Outcome.NOT_APPLIED:
                raise
            if len(part) == 1:
                self._reject(batch, part, error)
                return
            await self._append_part(batch, part[: len(part) // 2])
            await self._append_part(batch, part[len(part) // 2 :])
        except CoterieError as error:
            if part.start:  # Earlier records of the batch are stored.
                error.outcome = Outcome.UNKNOWN
            raise

    def _reject(self, batch: _Batch, positions: Sequence[int], error: InvalidArgument) -> None:
        """Fail only the publishes whose records were rejected. One of them may end in a later batch."""
        for position in positions:
            here = (future for last, future in batch.futures.items() if last >= position)
            later = (future for each in self._batches for future in each.futures.values())
            future = next(chain(here, later), None)
            if future is not None and not future.done():
                future.set_exception(copy.copy(error))

    def _fail_queued(self, cause: Exception) -> None:
        error = Unavailable(f"an earlier write to {self._name} failed: {cause}", outcome=Outcome.NOT_APPLIED)
        self._size = 0
        while self._batches:
            _fail(self._batches.popleft(), error)


def _fail(batch: _Batch, error: Exception) -> None:
    for future in batch.futures.values():
        if not future.done():  # Each caller gets its own error, since callers change the outcome.
            future.set_exception(copy.copy(error) if isinstance(error, CoterieError) else error)
