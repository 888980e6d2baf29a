"""Queues scheduled, retrying and waiting runs when their timers are due, and cancels runs that time out.

This needs none of a run's code, so any node can do it. In a large cluster only a few nodes, the timekeepers,
wake up for timers.
"""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import Sequence
from typing import NoReturn

from ..cluster.members import MemberEvent
from ..cluster.timers import Timers
from ..concurrency.background import wait_at_most
from ..ports.store import Entry
from ..runs import transitions
from ..runs.client import Runs
from ..runs.expiry import time_out
from ..runs.hints import POLL_S
from ..runs.keys import path_in_index
from ..runs.ready_queues import ReadyQueue
from ..runs.state import ON_TIMER
from .work_sharing import PAGE, for_each, shares

__all__ = ["Scheduler"]

_GRACE_S = 0.02
"""How long other nodes leave a due timer to the timekeeper that it is assigned to."""
_FIRST_PAGE = 32
"""The size of a poll's first read. Most polls find only a few due timers ahead of many later ones."""


class Scheduler:
    """Fires the timers of runs."""

    def __init__(self, runs: Runs) -> None:
        self._runs = runs
        self._timekeeping = runs.hints.timekeeping
        self._timers = Timers(runs.store, runs.clock, runs.keys.timers)
        self._woken = asyncio.Event()

    def wake(self) -> None:
        """Read the timers now, because one may be due before the next poll."""
        self._woken.set()

    def on_member_event(self, _event: MemberEvent) -> None:
        """Read the timers now if the change has perhaps made this node a timekeeper."""
        if self._timekeeping.is_mine:
            self.wake()

    async def run(self) -> NoReturn:
        """Fire due timers, forever."""
        while True:
            self._woken.clear()
            wake_at = await self._fire_due()
            wait_s = POLL_S * self._timekeeping.rounds
            if self._timekeeping.is_mine:
                wait_s = min(wait_s, wake_at - self._runs.clock.time())
            await wait_at_most(self._woken, wait_s)

    async def _fire_due(self) -> float:
        """Fire the timers that are due, and return the time at which to check again."""
        wake_at = math.inf
        due = await self._timers.due(PAGE, first=_FIRST_PAGE)
        while True:
            if due.entries:
                wake_at = min(wake_at, await self._fire_share(due.entries))
            if not due.more:
                return min(wake_at, due.next_at)
            due = await self._timers.due(PAGE, after=due.entries[-1].key, first=PAGE)

    async def _fire_share(self, entries: Sequence[Entry]) -> float:
        """Fire this node's share of due timers, and overdue ones. Return when the next one is overdue."""
        own, *others = shares(entries, self._runs.hints.timekeepers(), self._runs.runtime.id)
        next_overdue_at = math.inf
        for key in itertools.chain(*others):
            due_at, _ = self._timers.read(key)
            if due_at + _GRACE_S <= self._runs.clock.time():
                own.append(key)
            else:
                next_overdue_at = min(next_overdue_at, due_at + _GRACE_S)
        await for_each(self._fire, own)
        return next_overdue_at

    async def _fire(self, key: str) -> None:
        runs = self._runs
        if runs.keys.is_timeout(key):
            await time_out(runs, path_in_index(key))
            return
        stored = await runs.find(path_in_index(key))
        run = stored.run
        if run.status in ON_TIMER and runs.keys.timer(run) == key:
            queued = transitions.wake(run, at=run.wait.wake_at)
            await runs.replace(stored, queued)
            runs.hints.offer_to_all(ReadyQueue.of(queued), queued.workflow)
