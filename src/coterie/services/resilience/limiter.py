"""A concurrency limit for calls, with a bounded queue for the excess."""

import asyncio
from collections.abc import Iterator

from coterie._core.ports.usage import Usage
from coterie._core.ranges import Range
from coterie.errors import DeadlineExceeded, Outcome, Overloaded

from .queue import AdmissionQueue, Priority, QueueConfig, QueuedCall


def check_limit(limit: object) -> None:
    """Raise `InvalidConfiguration` unless `limit` is None or an integer from 1 to 1,000,000."""
    if limit is not None:
        Range(1, 1_000_000).whole("limit", limit)


class Limiter:
    """A concurrency limit (bulkhead) with a queue. Call `leave` once for each successful `enter`."""

    def __init__(self, limit: int, queue: QueueConfig | None = None, *, name: str) -> None:
        self._loop = asyncio.get_running_loop()
        self.limit: int = limit
        self.in_flight: int = 0
        self._queue: AdmissionQueue[asyncio.Future[None]] = AdmissionQueue(queue)
        self._name = name
        self._length = (queue or QueueConfig()).length
        self._timer: asyncio.TimerHandle | None = None
        self.refused: int = 0
        """How many calls were refused so far."""

    @property
    def waiting(self) -> int:
        """How many calls wait now."""
        return len(self._queue)

    def _usage(self, side: str, name: str) -> Iterator[Usage]:
        """Yield how much of the limit and of the queue is in use. `side` is `server` or `client`."""
        yield Usage(f"{side}_calls", name, self.in_flight, self.limit)
        yield Usage(f"{side}_queue", name, self.waiting, self._length)

    def enter_nowait(self) -> bool:
        """Admit a call if there is room and no other call waits; return whether it is admitted."""
        has_room = not len(self._queue) and self.in_flight < self.limit
        if has_room:
            self.in_flight += 1
        return has_room

    async def enter(self, priority: Priority = 1, deadline: float | None = None) -> None:
        """Admit a call, now or after a wait; raise `Overloaded` (not applied) if it is refused.

        Raises `DeadlineExceeded` when it still waits at `deadline`, a time of the loop's clock.
        """
        if self.enter_nowait():
            return
        now = self._loop.time()
        admitted: asyncio.Future[None] = self._loop.create_future()
        queued, displaced = self._queue.add(admitted, priority, now)
        if displaced is not None:
            self._refuse(displaced)
        if queued is None:
            raise self._refusal()
        self._schedule()
        scope = asyncio.timeout_at(deadline)
        try:
            async with scope:
                await admitted
        except BaseException as error:
            if admitted.done() and not admitted.cancelled() and admitted.exception() is None:
                self.leave()  # The call was admitted at the moment when it gave up.
            self._queue.leave(queued)
            if isinstance(error, TimeoutError) and scope.expired():
                raise DeadlineExceeded(
                    f"the deadline passed while the call waited for {self._name}",
                    outcome=Outcome.NOT_APPLIED,
                ) from None
            raise

    def leave(self) -> None:
        """Release an admitted call's slot, and admit the next waiting call."""
        self.in_flight -= 1
        if len(self._queue):
            self._admit_waiting()

    def _admit_waiting(self) -> None:
        now = self._loop.time()
        for late in self._queue.expire(now):
            self._refuse(late)
        while len(self._queue) and self.in_flight < self.limit:
            queued = self._queue.take(now)
            assert queued is not None  # noqa: S101 - the queue is not empty
            if not queued.item.done():  # Otherwise the call has given up at this moment.
                self.in_flight += 1
                queued.item.set_result(None)

    def _schedule(self) -> None:
        if self._timer is None:
            expiry = self._queue.next_expiry(self._loop.time())
            if expiry is not None:
                self._timer = self._loop.call_at(expiry, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        for late in self._queue.expire(self._loop.time()):
            self._refuse(late)
        self._schedule()

    def _refuse(self, queued: QueuedCall[asyncio.Future[None]]) -> None:
        if not queued.item.done():
            queued.item.set_exception(self._refusal())

    def _refusal(self) -> Overloaded:
        self.refused += 1
        return Overloaded(
            f"{self._name} is overloaded: it has {self.in_flight} calls in flight "
            f"and {len(self._queue)} waiting",
            hint="try again later, or reduce concurrency",
        )
