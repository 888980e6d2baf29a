"""`ScheduleRunner`: competes with the other nodes to decide each tick of a schedule. `decide` says how."""

from __future__ import annotations

import asyncio
import logging
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial

from msgspec.structs import replace

from ...errors import Conflict, CoterieError
from ...kernel import Runtime, follow
from ...kernel.clock import ClusterClock
from ...kernel.executions import PLAIN
from ...ports.background import Background, cancel_and_wait, wait_at_most
from ...ports.codec import ENCODER
from ...ports.store import ABSENT, ChangeBatch, version_of
from ...state.strong.draft import Draft
from .policy import Decided, ScheduleRecord, TickRecord, Wait, decide, read_record
from .schedule import Schedule

__all__ = ["ScheduleRunner"]

_log = logging.getLogger("coterie.schedules")

_MAX_SLEEP_S = 60.0
"""The wall clock may be set at any time, so a node looks at it at least this often."""
_STAGGER_S = 0.2
"""Nodes that did not decide the last tick wait for up to this time, so that not all of them write at once."""
_POLL_S = 5.0
"""How often a schedule that has too many parked ticks looks whether one was settled."""


class ScheduleRunner:
    """Decides the ticks of one schedule, but only within `turn`, which many runners may share.

    It also copies the outcomes of runs into the record before they expire: with the next tick, or else after
    `longest_sleep_s`.
    """

    def __init__(
        self,
        schedule: Schedule,
        runtime: Runtime,
        *,
        longest_sleep_s: float = _MAX_SLEEP_S,
        turn: AbstractAsyncContextManager[None] | None = None,
    ) -> None:
        self._schedule = schedule
        self._runtime = runtime
        self._clock = runtime.bindings[ClusterClock]
        self._boottime = runtime.ports.clock.boottime
        self._key = schedule.key(runtime.app.name)
        self._longest_sleep_s = longest_sleep_s
        self._turn = turn or nullcontext()
        self._record: ScheduleRecord | None = None
        self._version = ABSENT
        self._changed = asyncio.Event()
        self._changed_at = 0.0
        self._known_at = 0.0
        self._known_since_s = 0.0
        self._followed = False

    async def run(self) -> None:
        """Watch the schedule's record, and `compete`."""
        background = Background(self._runtime.ports.entropy.random)
        watch = partial(follow, self._runtime.ports.store, self._key, self.apply)
        background.run(f"the view of the schedule {self._schedule.name!r}", watch)
        try:
            await self.compete()
        finally:
            await background.stop()

    async def compete(self) -> None:
        """Decide tick after tick, forever."""
        try:
            await self._changed.wait()
            while True:
                self._changed.clear()
                try:
                    await self._step()
                except CoterieError as error:
                    _log.warning("the schedule of %r waits for the store: %s", self._schedule.name, error)
                    await wait_at_most(self._changed, 1.0)
        finally:
            self._changed.set()

    def apply(self, batch: ChangeBatch) -> None:
        """Take over what a watch has seen of the record, unless this node has changed it since."""
        if batch.changes and (change := batch.changes[-1]).value is not None:
            if change.version > self._version:
                self._note(read_record(change.value), change.version, followed=not batch.snapshot)
        elif batch.changes or self._version <= batch.revision:
            self._note(None, ABSENT, followed=False)
        self._changed.set()

    def _note(self, record: ScheduleRecord | None, version: int, *, followed: bool) -> None:
        """Remember the record, and since when this node knows the last decision, by a steady clock."""
        self._record, self._version, self._changed_at = record, version, self._boottime()
        if record is not None and record.at != self._known_at:
            self._known_at, self._known_since_s, self._followed = record.at, self._changed_at, followed

    async def _step(self) -> None:
        """Wait for the next tick, or decide one that is due."""
        now = await self._clock.after(0)  # The later median: a clock that is behind must not repeat ticks.
        record = self._record
        # The runs that are open may have ended. To find out costs reads, so first see whether that matters.
        ended = record and replace(record, runs=tuple(run for run in record.runs if not run.is_open))
        if isinstance(action := self._decide(ended, now), Wait):
            left_s = self._longest_sleep_s
            if ended != record:
                left_s -= self._boottime() - self._changed_at
            if left_s > 0:
                await wait_at_most(self._changed, min(max(action.until - now, 0.001), left_s))
                return
        if record is None or record.node != self._runtime.name:
            await wait_at_most(self._changed, _STAGGER_S * self._runtime.ports.entropy.random())
        async with self._turn:
            blocked = None if self._changed.is_set() else await self._advance()
        if blocked is not None:
            await self._wait_for_room(*blocked)

    async def _advance(self) -> tuple[ScheduleRecord, Wait] | None:
        """Store what follows from the time and the runs. If a tick has to wait, return the record and why."""
        stored, version = self._record, self._version
        record = stored and await self._schedule.refreshed(stored)
        now, draft = await self._clock.after(0), Draft(self._runtime.ports.store)
        if isinstance(action := self._decide(record, now), Decided):
            record = replace(action.record, at=now, node=self._runtime.name)
            if action.tick is not None:
                record = record.with_ticks(await self._schedule.draft_tick(draft, action.tick))
        assert record is not None  # noqa: S101 - a schedule without one is decided at once
        if isinstance(action, Wait) and stored and _open_runs(record) == _open_runs(stored):
            self._changed_at = self._boottime()
            return record, action
        draft.expected[self._key] = version
        draft.put(self._key, ENCODER.encode(record))
        try:
            version = await draft.commit(PLAIN)
        except Conflict:  # Another node was first; the watch brings its record.
            await wait_at_most(self._changed, 1.0)
            await self._read_again()
            return None
        draft.notify()
        if version > self._version:  # The watch may have been quicker, and have brought a later one.
            self._note(record, version, followed=True)
        return None

    async def _wait_for_room(self, record: ScheduleRecord, wait: Wait) -> None:
        """Wait until a run that holds up a tick has ended, or until `wait` is over."""
        if (
            self._schedule.timing.next_after(record.tick) > (now := await self._clock.after(0))
            or record.paused
        ):
            return  # No tick is due.
        active = next((run for run in record.runs if run.is_active), None)
        wait_s = max(wait.until - now, 0.001)
        if active is None:
            await wait_at_most(self._changed, min(wait_s, _POLL_S))
            return
        ending = asyncio.create_task(self._wake_at_the_end_of(active))
        try:
            await wait_at_most(self._changed, min(wait_s, self._longest_sleep_s))
        finally:
            await cancel_and_wait([ending])

    async def _wake_at_the_end_of(self, run: TickRecord) -> None:
        await self._schedule.wait_for(run)
        self._changed.set()

    async def _read_again(self) -> None:
        """Replace the view if the watch has brought no news: the Store may have gone back to a backup."""
        if not self._changed.is_set():
            entry = await self._runtime.ports.store.get(self._key)
            if not self._changed.is_set():
                self._note(
                    None if entry is None else read_record(entry.value), version_of(entry), followed=False
                )

    def _decide(self, record: ScheduleRecord | None, now: float) -> Wait | Decided:
        return decide(
            self._schedule.timing,
            self._schedule.policy,
            record,
            now=now,
            node=self._runtime.name,
            known_s=self._boottime() - self._known_since_s,
            followed=self._followed,
        )


def _open_runs(record: ScheduleRecord) -> list[float]:
    return [run.tick for run in record.runs if run.is_open]
