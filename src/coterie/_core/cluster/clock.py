"""The cluster-wide clock, which lets one node set a timer and another node fire it."""

import asyncio
import math
from contextlib import suppress
from statistics import median_high, median_low

from ..concurrency.background import cancel_and_wait
from ..errors import CoterieError
from ..kernel.runtime import Runtime
from ..ports.engine import HasClock
from ..ports.guarantees import SharingScope
from .members import Member, members_of
from .node_requests import NodeRequest

_TIME = NodeRequest[None, float]("time")
_VOTERS = 5
_MAX_STEP_S = 1.0
"""Clocks that differ by more than this many seconds are considered to disagree."""
_REQUEST_TIMEOUT_S = 0.5
_RESYNC_S = 60.0
_RETRY_S = 5.0


class ClusterClock:
    """The time on which all nodes agree, in seconds since 1970.

    This is the engine's clock if the engine has one, as PostgreSQL does. Otherwise it is the median of the
    clocks of up to five nodes, so that one wrong clock is outvoted.

    An even number of clocks has two medians. `after` counts from the later median and `now` returns the
    earlier one, so a timer fires late rather than early. Other nodes are queried only when a caller needs the
    time, at most once a minute while nothing changes, and with a timeout of half a second.
    """

    def __init__(self, runtime: Runtime) -> None:
        self.agreed: bool = False
        """Whether the server or a majority of nodes has responded. Until then, the local clock counts."""
        self._runtime = runtime
        self._local = runtime.ports.clock
        self._own = self._earlier = self._later = 0.0
        """Offsets of the local wall clock and the two medians from `elapsed`, which cannot be set."""
        self._votes = 0
        """The largest number of nodes that have agreed on the time so far, capped at three."""
        self._voters: list[Member] = []
        self._have_members_changed = False
        self._valid_until = -math.inf
        self._sync_task: asyncio.Task[None] | None = None
        _TIME.answer(runtime, lambda _: self._local.time())

    async def now(self) -> float:
        """Return a time that has certainly been reached. Use it to check whether a deadline has passed."""
        await self._refresh()
        return self.time()

    async def after(self, seconds: float) -> float:
        """Return a deadline that is at least `seconds` in the future."""
        await self._refresh()
        return self.elapsed() + self._later + seconds

    def time(self) -> float:
        """Estimate `now` without querying other nodes. Accurate enough for a timestamp or a backoff."""
        if self._sync_task is None:
            return self._local.time()
        return self.elapsed() + self._earlier

    def elapsed(self) -> float:
        """Return the seconds since the machine booted, and those that a test has skipped."""
        return self._local.boottime() + self._local.skipped_s

    async def wait(self, woken: asyncio.Event, seconds: float, *, due_at: float) -> None:
        """See `Clock.wait`."""
        await self._local.wait(woken, seconds, due_at=due_at)

    def invalidate(self) -> None:
        """Resynchronize at the next use, if a change of the members has changed whose clocks count."""
        self._have_members_changed = True

    async def close(self) -> None:
        """Cancel any synchronization that is in progress."""
        await cancel_and_wait([self._sync_task] if self._sync_task else [])

    async def _refresh(self) -> None:
        if self._have_members_changed:
            self._have_members_changed = False
            if self._choose_voters() != self._voters:
                self._valid_until = -math.inf
        elapsed = self.elapsed()
        own = self._local.time() - elapsed
        if self._sync_task is None:
            self._earlier = self._later = own
        if self._sync_task is None or self._sync_task.done():
            if elapsed < self._valid_until and abs(own - self._own) <= _MAX_STEP_S:
                return
            self._own = own
            self._sync_task = asyncio.create_task(self._synchronize(), name="coterie-clock")
        # Unlike a plain await, cancelling a waiter leaves the task running.
        await asyncio.wait([self._sync_task])

    async def _synchronize(self) -> None:
        self._valid_until = self.elapsed() + _RESYNC_S
        self._voters = self._choose_voters()
        engine = self._runtime.ports.store_engine
        if isinstance(engine, HasClock):
            await self._follow_server(engine)
        else:
            await self._vote(self._voters)

    def _choose_voters(self) -> list[Member]:
        if isinstance(self._runtime.ports.store_engine, HasClock):
            return []
        # Processes on one machine have the same clock, so a vote is not worth commits to the engine.
        if self._runtime.ports.store.guarantees.scope is SharingScope.MACHINE and not self._runtime.has_peers:
            return []
        return members_of(self._runtime)[:_VOTERS]

    async def _follow_server(self, engine: HasClock) -> None:
        began = self.elapsed()
        try:
            # An earlier reading is better than a slow one. Without any, wait as long as a commit would.
            async with asyncio.timeout(_REQUEST_TIMEOUT_S if self.agreed else None):
                time = await engine.server_time() + self._local.skipped_s
        except CoterieError, TimeoutError:
            self._valid_until = began + _RETRY_S
            return
        ended = self.elapsed()
        # The server has read its clock between `began` and `ended`. Change the offset no more than needed.
        self._earlier = self._later = _clamp(self._earlier, time - ended, time - began)
        self.agreed = True

    async def _vote(self, voters: list[Member]) -> None:
        began = self.elapsed()
        offsets = [each for each in await asyncio.gather(*map(self._offset, voters)) if each is not None]
        if 2 * len(offsets) > len(voters):
            self._agree(median_low(offsets), median_high(offsets), votes=min(3, len(offsets)))
        elif not voters:
            self._agree(self._own, self._own, votes=0)
        else:
            self._valid_until = min(self._valid_until, began + _RETRY_S)
            if not self.agreed:
                offsets.append(self._own)
                self._earlier = median_low(offsets)
                self._later = median_high(offsets)

    def _agree(self, earlier: float, later: float, *, votes: int) -> None:
        moved = earlier < self._earlier - _MAX_STEP_S or later > self._later + _MAX_STEP_S
        if moved and votes < self._votes:
            return  # After an outage, the node with the wrong clock may be the first to come back.
        # Break the tie between two medians in favour of the time that several nodes agreed on earlier.
        if self._votes > 1:
            earlier, later = (_clamp(each, earlier, later) for each in (self._earlier, self._later))
        self._earlier = earlier
        self._later = later
        self._votes = max(votes, self._votes)
        self.agreed = True

    async def _offset(self, member: Member) -> float | None:
        """Return the offset of a node's clock from `elapsed`, or None if it does not respond in time."""
        runtime = self._runtime
        began = self.elapsed()
        if member.id == runtime.id:
            return self._own
        with suppress(CoterieError, TimeoutError):
            async with asyncio.timeout(_REQUEST_TIMEOUT_S):  # A slow delivery would make the reading useless.
                time = await _TIME.ask_member(runtime, member, None, timeout_s=_REQUEST_TIMEOUT_S)
            ended = self.elapsed()
            if ended - began <= 2 * _REQUEST_TIMEOUT_S:  # Otherwise this process was paused.
                return _clamp(self._own, time - ended, time - began)
        return None


def _clamp(value: float, lowest: float, highest: float) -> float:
    return min(max(value, lowest), highest)
