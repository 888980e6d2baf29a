"""Queues scheduled, retrying and waiting runs when their timers are due, and cancels runs that time out.

This needs none of a run's code, so any node can do it. In a large cluster only a few nodes, the timekeepers,
wake up for timers.
"""

import asyncio
import itertools
import math
from collections.abc import Sequence
from contextlib import aclosing
from functools import partial
from typing import NoReturn

from ..cluster.members import MemberEvent
from ..concurrency.background import wait_at_most
from ..runs import transitions
from ..runs.client import Runs
from ..runs.expiry import has_timed_out, time_out
from ..runs.hints import POLL_S
from ..runs.ready_queues import ReadyQueue
from ..runs.state import ON_TIMER
from ..runs.storage import FIRST_PAGE, TimedRun
from .work_sharing import for_each, shares

_GRACE_S = 0.02
"""How long other nodes leave a due timer to the timekeeper that it is assigned to."""
_ROUNDING_S = 1e-6
"""The precision of the time in an index entry."""


class Scheduler:
    """Fires the timers of runs."""

    def __init__(self, runs: Runs) -> None:
        self._runs = runs
        self._timekeeping = runs.hints.timekeeping
        self._next_at = math.inf
        """When the earliest timer that this node knows is due."""
        self._expected = math.inf
        self._last_pass_at = -math.inf
        """The time at which the previous pass read its last page of timers."""
        self._woken = asyncio.Event()

    def wake(self) -> None:
        """Read the timers now, because one may be due before the next poll."""
        self._woken.set()

    def expect(self, due_at: float) -> None:
        """Read the timers now, if one is due at a time that this node would otherwise sleep through."""
        if self._timekeeping.is_mine and due_at < self._next_at and due_at != self._expected:
            self._expected = due_at
            self.wake()

    def on_member_event(self, event: MemberEvent) -> None:
        """Read the timers now if the change has perhaps made this node a timekeeper."""
        if self._timekeeping.is_mine:
            self.wake()

    async def run(self) -> NoReturn:
        """Fire due timers, forever."""
        while True:
            self._woken.clear()
            self._next_at = await self._fire_due()
            wait_s = POLL_S * self._timekeeping.rounds
            if self._timekeeping.is_mine:
                wait_s = min(wait_s, self._next_at - self._runs.clock.time())
            await wait_at_most(self._woken, wait_s)

    async def _fire_due(self) -> float:
        """Fire the timers that are due, and return the time at which to check again."""
        check_at = math.inf
        now = self._last_pass_at
        async with aclosing(self._runs.storage.timers(self._runs.clock)) as pages:
            async for timers in pages:
                now = await self._runs.clock.now()
                due = [timer for timer in timers if timer.time <= now]
                if due:
                    check_at = min(check_at, await self._fire_share(due, now))
                later = [timer.time for timer in timers if timer.time > now]
                check_at = min([check_at, *later])
        self._last_pass_at = now
        return check_at

    async def _fire_share(self, due: Sequence[TimedRun], now: float) -> float:
        """Fire this node's share of due timers, and overdue ones. Return when the next one is overdue.

        All timers of a burst are overdue before their owners get to them. So those wait for the next pass.
        """
        overdue_at = {timer.path: timer.time + _GRACE_S for timer in due}
        is_new_burst = len(due) >= FIRST_PAGE and due[-1].time > self._last_pass_at
        own, *others = shares(list(overdue_at), self._runs.hints.timekeepers(), self._runs.runtime.id)
        next_overdue_at = math.inf
        for path in itertools.chain(*others):
            if overdue_at[path] <= now and not is_new_burst:
                own.append(path)
            else:
                next_overdue_at = min(next_overdue_at, overdue_at[path])
        await for_each(partial(self._fire, now=now), own)
        return next_overdue_at

    async def _fire(self, path: str, *, now: float) -> None:
        runs = self._runs
        stored = await runs.find_or_park(path)
        run = stored.run
        if has_timed_out(run, now + _ROUNDING_S):
            await time_out(runs, path)
        elif run.status in ON_TIMER and run.wait.wake_at <= now + _ROUNDING_S:
            queued = transitions.wake(run, at=run.wait.wake_at)
            await runs.replace(stored, queued)
            runs.hints.offer_to_all(ReadyQueue.of(queued), queued.workflow)
