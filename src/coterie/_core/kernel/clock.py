"""`ClusterClock`: the time by which one node sets a timer and another fires it."""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from statistics import median_high, median_low

from ..errors import CoterieError
from ..ports.background import cancel_and_wait
from .members import Member, members_of
from .node_requests import NodeRequest
from .runtime import Runtime

__all__ = ["ClusterClock"]

_TIME = NodeRequest[None, float]("time")
_VOTERS = 5
_MAX_STEP_S = 1.0
"""Clocks that differ by more than this contradict each other."""
_ASK_S = 0.5
_RESYNC_S = 60.0
_RETRY_S = 5.0


class ClusterClock:
    """The median of the wall clocks of up to five nodes, in seconds since 1970: one wrong clock is outvoted.

    An even number of clocks has two medians. `after` counts from the later one and `now` is the earlier one,
    so a timer fires late rather than early. The nodes are asked only when somebody wants to know the time: at
    most once a minute while nothing changes, and for at most half a second.
    """

    def __init__(self, runtime: Runtime) -> None:
        self.agreed: bool = False
        """Whether a majority has ever answered. Until then, the local clock counts as well."""
        self._runtime = runtime
        self._local = runtime.ports.clock
        self._own = self._earlier = self._later = 0.0
        """By how much the local wall clock and the two medians are ahead of `boottime`, which nobody sets."""
        self._votes = 0
        """The most nodes that have agreed on the time, counted up to three."""
        self._valid_until = -math.inf
        self._asking: asyncio.Task[None] | None = None
        _TIME.answer(runtime, lambda _: self._local.time())

    async def now(self) -> float:
        """Return a time that has certainly come. Compare deadlines with it."""
        await self._refresh()
        return self.time()

    async def after(self, seconds: float) -> float:
        """Return a deadline that does not come before `seconds` have passed."""
        await self._refresh()
        return self._local.boottime() + self._later + seconds

    def time(self) -> float:
        """Return `now` as far as it is known without asking. That is enough for a timestamp or a pause."""
        return self._local.time() if self._asking is None else self._local.boottime() + self._earlier

    def invalidate(self) -> None:
        """Ask again at the next use, since the nodes have changed."""
        self._valid_until = -math.inf

    async def close(self) -> None:
        """Stop asking."""
        await cancel_and_wait([self._asking] if self._asking else [])

    async def _refresh(self) -> None:
        elapsed = self._local.boottime()
        own = self._local.time() - elapsed
        if self._asking is None:
            self._earlier = self._later = own
        if self._asking is None or self._asking.done():
            if elapsed < self._valid_until and abs(own - self._own) <= _MAX_STEP_S:
                return
            self._own = own
            self._asking = asyncio.create_task(self._synchronize(), name="coterie-clock")
        await asyncio.wait([self._asking])  # Whoever gives up waiting does not cancel it.

    async def _synchronize(self) -> None:
        voters, began = members_of(self._runtime)[:_VOTERS], self._local.boottime()
        self._valid_until = began + _RESYNC_S
        offsets = [each for each in await asyncio.gather(*map(self._offset, voters)) if each is not None]
        if 2 * len(offsets) > len(voters):
            self._agree(median_low(offsets), median_high(offsets), votes=min(3, len(offsets)))
        elif not voters:
            self._agree(self._own, self._own, votes=0)
        else:
            self._valid_until = min(self._valid_until, began + _RETRY_S)
            if not self.agreed:
                offsets.append(self._own)
                self._earlier, self._later = median_low(offsets), median_high(offsets)

    def _agree(self, earlier: float, later: float, *, votes: int) -> None:
        moved = earlier < self._earlier - _MAX_STEP_S or later > self._later + _MAX_STEP_S
        if moved and votes < self._votes:
            return  # After an outage, the node with the wrong clock may be the first to come back.
        if self._votes > 1:  # Between two medians, what several nodes have agreed on before breaks the tie.
            earlier, later = (_clamp(each, earlier, later) for each in (self._earlier, self._later))
        self._earlier, self._later, self._votes, self.agreed = earlier, later, max(votes, self._votes), True

    async def _offset(self, member: Member) -> float | None:
        """Return by how much a node's clock is ahead of `boottime`, or None if it does not say in time."""
        runtime, began = self._runtime, self._local.boottime()
        if member.id == runtime.id:
            return self._own
        with suppress(CoterieError):
            time = await _TIME.ask(runtime.channels[member.address], None, timeout_s=_ASK_S)
            ended = self._local.boottime()
            if ended - began <= 2 * _ASK_S:  # Otherwise this process was paused.
                return _clamp(self._own, time - ended, time - began)
        return None


def _clamp(value: float, lowest: float, highest: float) -> float:
    return min(max(value, lowest), highest)
