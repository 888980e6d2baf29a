"""The loop in which a node competes with the other nodes to decide each tick of a schedule.

The decisions themselves are made by `policy.decide`.
"""

import asyncio
import logging
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial

from msgspec.structs import replace

from ..cluster.clock import ClusterClock
from ..codec import ENCODER
from ..concurrency.background import Background, cancel_and_wait, wait_at_most
from ..effects import PLAIN
from ..errors import Conflict, CoterieError
from ..kernel.runtime import Runtime
from ..maps.draft import Draft
from ..ports.store import ABSENT, ChangeBatch, version_of
from ..runs.client import Runs
from ..storage.reading import follow
from .policy import BLOCKED_S, Decided, ScheduleRecord, TickRecord, Wait, decide, has_times_of, read_record
from .schedule import Schedule

_log = logging.getLogger("coterie.schedules")

_MAX_SLEEP_S = 60.0
"""The wall clock may be changed at any time, so a node checks it at least this often."""
_STAGGER_S = 0.2
"""The longest random delay for nodes that did not decide the last tick, so they don't all write together."""
_POLL_S = 5.0
"""How often a schedule that is blocked by too many parked ticks checks whether one has been resolved."""


class ScheduleRunner:
    """Decides the ticks of one schedule.

    The runner holds `turn` while it decides. Many runners may share that context manager to limit
    concurrency.

    The runner also copies the outcomes of runs into the schedule's record before the runs expire. It does so
    with the next tick, or after `longest_sleep_s` if that is sooner.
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
        self._elapsed = self._clock.elapsed
        self._key = schedule._key(runtime.app.name)
        self._longest_sleep_s = longest_sleep_s
        self._turn = turn or nullcontext()
        self._record: ScheduleRecord | None = None
        self._version = ABSENT
        self._changed = asyncio.Event()
        self._changed_at = 0.0
        self._known_at = 0.0
        self._known_since_s = 0.0
        self._followed = False
        self._is_waiting = False
        self._warned_of = ""
        self._up_since_s: float | None = self._elapsed()
        """None once the record has had this node's times, so that two releases do not keep rewriting it."""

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
        """Decide each tick as it falls due, until cancelled."""
        try:
            await self._changed.wait()
            while True:
                # Ticks during a pause are missed, as if no node had been running.
                await self._wait_while_paused()
                self._changed.clear()
                try:
                    await self._step()
                except CoterieError as error:
                    _log.warning(
                        "the schedule of %r is waiting for the store: %s", self._schedule.name, error
                    )
                    await wait_at_most(self._changed, 1.0)
        finally:
            self._changed.set()

    async def _wait_while_paused(self) -> None:
        await self._runtime.bindings[Runs].controls.schedules_may_tick.wait()

    def apply(self, batch: ChangeBatch) -> None:
        """Update the cached record from a watch, unless this node has since written a newer version."""
        change = batch.changes[-1] if batch.changes else None
        if change is not None and change.value is not None:
            if change.version > self._version:
                self._cache_record(read_record(change.value), change.version, followed=not batch.snapshot)
        elif batch.changes or self._version <= batch.revision:
            self._cache_record(None, ABSENT, followed=False)
        self._changed.set()

    def _cache_record(self, record: ScheduleRecord | None, version: int, *, followed: bool) -> None:
        """Cache the record, and note on a monotonic clock when this node learned of the latest decision."""
        self._record = record
        self._version = version
        self._changed_at = self._elapsed()
        if record is not None and has_times_of(self._schedule._timing, record):
            self._up_since_s = None
        if record is not None and record.at != self._known_at:
            self._known_at = record.at
            self._known_since_s = self._changed_at
            self._followed = followed

    async def _step(self) -> None:
        """Wait for the next tick, or decide one that is due."""
        # If the nodes' clocks disagree, `after` takes the later time: a slow clock must not repeat ticks.
        now = await self._clock.after(0)
        record = self._record
        # Open runs may have finished. Finding out costs reads, so first check whether it would matter.
        ended = record and replace(record, runs=tuple(run for run in record.runs if not run.is_open))
        action = self._decide(ended, now)
        if isinstance(action, Wait):
            left_s = self._longest_sleep_s
            if ended != record:
                left_s -= self._elapsed() - self._changed_at
            if left_s > 0:
                await self._wait(min(max(action.until - now, 0.001), left_s), action)
                return
        if record is None or record.node != self._runtime.name:
            await wait_at_most(self._changed, _STAGGER_S * self._runtime.ports.entropy.random())
        async with self._turn:
            blocked = None if self._changed.is_set() else await self._advance()
        if blocked is not None:
            await self._wait_until_unblocked(*blocked)

    async def _wait(self, seconds: float, wait: Wait) -> None:
        self._is_waiting = True
        try:
            await self._clock.wait(self._changed, seconds, due_at=wait.until)
        finally:
            self._is_waiting = False

    async def is_idle(self) -> bool:
        """Return whether the runner knows the stored record, and only waits. This is for tests."""
        if not self._runtime.bindings[Runs].controls.schedules_may_tick.is_set():
            return True
        return self._is_waiting and self._version == version_of(
            await self._runtime.ports.store.get(self._key)
        )

    async def _advance(self) -> tuple[ScheduleRecord, Wait] | None:
        """Commit the decision that follows from the current time and the state of the runs.

        If there is nothing to commit yet, return the refreshed record and the `Wait` instead.
        """
        stored = self._record
        version = self._version
        record = stored and await self._schedule._refreshed(stored)
        now = await self._clock.after(0)
        draft = Draft(self._runtime.ports.store)
        action = self._decide(record, now)
        if isinstance(action, Decided):
            next_tick = self._schedule._timing.next_after(action.record.tick)
            record = replace(action.record, at=now, node=self._runtime.name, next=next_tick)
            if action.tick is not None:
                record = record.with_ticks(await self._schedule._draft_tick(draft, action.tick))
        assert record is not None  # noqa: S101 - a schedule without one is decided at once
        if isinstance(action, Wait) and stored and _open_runs(record) == _open_runs(stored):
            self._changed_at = self._elapsed()
            return record, action
        self._warn_if_blocked(record)
        draft.expected[self._key] = version
        draft.put(self._key, ENCODER.encode(record))
        try:
            version = await draft.commit(PLAIN)
        except Conflict:  # Another node committed first. The watch will deliver its record.
            await wait_at_most(self._changed, 1.0)
            await self._read_again()
            return None
        draft.notify()
        if version > self._version:  # The watch may already have delivered a later version.
            self._cache_record(record, version, followed=True)
        return None

    def _warn_if_blocked(self, record: ScheduleRecord) -> None:
        blocker = record.blocker
        if blocker is None or blocker.run == self._warned_of:
            return
        if record.tick - self._schedule._timing.next_after(blocker.tick) >= BLOCKED_S:
            self._warned_of = blocker.run
            _log.warning(
                "the schedule %r skips its ticks, because %s goes on", self._schedule.name, blocker.run
            )

    async def _wait_until_unblocked(self, record: ScheduleRecord, wait: Wait) -> None:
        """Wait until the run that blocks a due tick has finished, or until `wait` expires."""
        next_tick = self._schedule._timing.next_after(record.tick)
        now = await self._clock.after(0)
        if next_tick > now or record.paused:
            return  # No tick is due.
        active = next((run for run in record.runs if run.is_active), None)
        wait_s = max(wait.until - now, 0.001)
        if active is None:
            await self._wait(min(wait_s, _POLL_S), wait)
            return
        ending = asyncio.create_task(self._wake_when_finished(active))
        try:
            await self._wait(min(wait_s, self._longest_sleep_s), wait)
        finally:
            await cancel_and_wait([ending])

    async def _wake_when_finished(self, run: TickRecord) -> None:
        await self._schedule._wait_for(run)
        self._changed.set()

    async def _read_again(self) -> None:
        """Re-read the record if the watch reported nothing: the Store may have been restored from backup."""
        if not self._changed.is_set():
            entry = await self._runtime.ports.store.get(self._key)
            if not self._changed.is_set():
                self._cache_record(
                    None if entry is None else read_record(entry.value), version_of(entry), followed=False
                )

    def _decide(self, record: ScheduleRecord | None, now: float) -> Wait | Decided:
        return decide(
            self._schedule._timing,
            self._schedule.policy,
            record,
            now=now,
            node=self._runtime.name,
            known_s=self._elapsed() - self._known_since_s,
            followed=self._followed,
            up_since=None if self._up_since_s is None else now - (self._elapsed() - self._up_since_s),
        )


def _open_runs(record: ScheduleRecord) -> list[float]:
    return [run.tick for run in record.runs if run.is_open]
