"""Finds the future timers, schedule ticks and expiries of a simulation, so that time jumps stop at them."""

import re
from collections.abc import Iterator
from functools import lru_cache

from msgspec import msgpack
from msgspec.structs import replace

from coterie._core.ports.store import Commit, Put
from coterie._core.ranges import DAY_S
from coterie._core.schedules.cron import Cron, Every, due
from coterie._core.schedules.policy import ScheduleRecord, read_record
from coterie._core.schedules.schedule import Schedule
from coterie._core.schedules.stored import Schedules, StoredSchedule
from coterie._core.storage.names import unquoted

from ...loop.scope import TimerHandle
from ..stage import Stage

HOUR_S = 3600.0
_POLLS_S = 660.0
"""Shorter in-memory timers may be Coterie's own polls, so they are no reason for a time jump."""
_HORIZON_S = 5 * 366 * DAY_S
"""A due time further ahead than this is treated as "never"."""
_TIME_IN_KEY = re.compile(r"/0*(\d{10})(?:\.\d{6})?/")
"""Matches the Unix timestamp in the Store keys of workflow timers, delayed events, expiries and windows."""


class DueTimes:
    """Reads upcoming due times from the Store and the event loop. All results are in seconds from now."""

    def __init__(self, stage: Stage) -> None:
        self.is_far: bool = False
        """Whether the current time jump is too long to stop at each tick of an hourly schedule."""
        self._stage = stage
        self._loop = stage.world.loop
        self._store = stage.engine.memory.store
        self._long: set[TimerHandle] = set()

    @property
    def _now(self) -> float:
        return self._loop.epoch_s + self._loop.time()

    def stops(self) -> list[float]:
        """Return the due times that a jump must not skip, including those overdue by less than a minute."""
        timers = self._timers()
        self._long = {each for each, in_s in timers.items() if in_s > HOUR_S or each in self._long}
        times = [
            schedule._timing.next_after(self._now)
            for _, schedule, _ in self._schedules()
            if not self._is_frequent(schedule)
        ]
        times += [at for key, at in self._keys() if "/expiry/" not in key]  # Readers delete what has expired.
        for plugin in self._stage.plugins:
            times += [at for at, every_s in plugin.timers() if not self._is_skipped(every_s or DAY_S)]
        found = [*(at - self._now for at in times), *(timers[each] for each in self._long)]
        return [in_s for in_s in found if -60 < in_s < _HORIZON_S]

    def goals(self) -> list[float]:
        """Return possible destinations for a time jump: the due times that are more than a minute away."""
        found = [*self.stops(), *(in_s for in_s in self._timers().values() if in_s > _POLLS_S)]
        found += [at - self._now for _, at in self._keys()]
        found += [
            schedule._timing.next_after(self._now + 60) - self._now
            for _, schedule, _ in self._schedules()
            if _gap_s(schedule) > 60
        ]
        return [in_s for in_s in found if 60 < in_s < _HORIZON_S]

    def retentions(self) -> list[float]:
        """Return the times just after stored replies, runs and ids reach the end of their retention."""
        app = self._stage.app.name
        invisible = (f"{app}/inbox/", f"{app}/member-tombstone/")  # No program notices when these expire.
        leases = {entry.lease for entry in self._store.entries() if not entry.key.startswith(invisible)}
        ends = (end_s for lease, end_s in self._stage.engine.long_leases.items() if lease in leases)
        return [end_s + 60 - self._loop.time() for end_s in ends]

    def frequent(self) -> list[Schedule]:
        """Return the schedules that tick too often for a time jump to stop at each tick."""
        return [schedule for _, schedule, _ in self._schedules() if self._is_frequent(schedule)]

    async def skip_ticks(self) -> None:
        """Drop all missed ticks of the frequent schedules except the latest, after a time jump."""
        for key, schedule, record in list(self._schedules()):
            tick = self._now - _gap_s(schedule)
            if self._is_frequent(schedule) and record.tick < tick:
                await self._store.commit(Commit((Put(key, msgpack.encode(replace(record, tick=tick))),)))

    def _is_frequent(self, schedule: Schedule) -> bool:
        return self._is_skipped(_gap_s(schedule), is_each_wanted=schedule.policy.missed == "all")

    def _is_skipped(self, gap_s: float, *, is_each_wanted: bool = False) -> bool:
        if self.is_far and not is_each_wanted:
            return gap_s < 6 * HOUR_S
        return gap_s < HOUR_S / 2

    def _timers(self) -> dict[TimerHandle, float]:
        """Return the event loop timers of all hosts but the engine, with the seconds until each fires."""
        engines = [stage.engine.host for stage in self._stage.apps]
        hosts = [host for host in self._stage.world.hosts.values() if host not in engines]
        scopes = {process.scope for host in hosts for process in host.running}
        return {each: each.when() - self._loop.time() for each in self._loop.timers() if each.scope in scopes}

    def _keys(self) -> Iterator[tuple[str, float]]:
        for change in self._store.snapshot("").changes:
            found = _TIME_IN_KEY.search(change.key)
            if found:
                yield change.key, int(found[1]) + 1

    def _schedules(self) -> Iterator[tuple[str, Schedule, ScheduleRecord]]:
        """Yield the schedules that are not paused, each with the key of its record and the record."""
        app = self._stage.app
        for change in self._store.snapshot(f"{app.name}/schedule").changes:
            if not change.key.endswith("/record"):
                continue
            record = read_record(change.value or b"")
            if record.paused:
                continue
            name = unquoted(change.key.split("/")[2])
            stored = app.declared(Schedules).get(name)
            if record.definition and stored:
                yield change.key, StoredSchedule(stored._target, "id", record.definition), record
            elif name in app.declared(Schedule):
                yield change.key, app.declared(Schedule)[name], record


def _gap_s(schedule: Schedule) -> float:
    """Return the mean time between a schedule's ticks, on a day on which it runs."""
    timing = schedule._timing
    if isinstance(timing, Cron):
        minute, hour, *_ = timing.fields
        return DAY_S / _ticks_per_day(minute, hour)
    return timing.seconds if isinstance(timing, Every) else DAY_S


@lru_cache(maxsize=256)
def _ticks_per_day(minute: str, hour: str) -> int:
    ticks, _ = due(Cron(f"{minute} {hour} * * *"), 0, DAY_S, most=24 * 60)
    return len(ticks)
