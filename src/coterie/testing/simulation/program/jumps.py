"""After the storm, days and months pass.

A jump that the report names consists of hops. Each moves all clocks of all hosts ahead, while no code of the
program is under way. It ends at the next thing that is due, so that this happens on time. Heartbeats are left
out, and the leases that they would have renewed are moved along. Decision 68 says what was rejected.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Generator, Sequence
from contextlib import closing, contextmanager, nullcontext
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from weakref import WeakSet
from zoneinfo import ZoneInfo

from coterie._core.cluster.leases import StoreLease
from coterie._core.ranges import DAY_S
from coterie._core.runs.keys import RunKeys
from coterie._core.runs.state import Status
from coterie._core.runs.store_storage import StoreStorage
from coterie._core.schedules import Schedule
from coterie._core.schedules.cron import Cron

from ..host.patches import Patches
from ..standin.server import SHORT_LEASE_S
from ..storms import Fired, Plan, Storm
from ..tape import Stream
from .aim import AIMED, TIME
from .dues import HOUR_S, Dues
from .stage import Stage

__all__ = ["Jumps"]

_JUMPS = 4
_EVENTS = (20_000, 400_000)
"""The range of what the jumps of a universe may cost, in events of the loop."""
_SPANS_S = (2 * HOUR_S, DAY_S, 3 * DAY_S, 8 * DAY_S, 32 * DAY_S)
"""How far to jump for what the program may compare the time with."""
_LEAST_HOP_S = 50.0
"""Things that are closer together happen in one stop. A tick is missed only after a minute."""
_GROWTH = 20
"""A hop is at most so many times as long as the silence before it, so that short waits are not very late."""
_WAKE_S = 1.2
"""Within this time after a hop, all overdue timers have fired."""
_WORK_S = 6.0
"""How long the clients work at a stop. They begin before what is due there, so that they race with it."""
_RECOVERY_S = 10.0
"""How long after a fault the cluster counts as busy."""
_PATIENCE_S = 60.0
_ZONES = ("Europe/Berlin", "America/New_York")
"""The zones whose changes of daylight saving time are tried if no schedule names one."""


class Jumps:
    """Draws the date of a universe, and lets time pass in it."""

    def __init__(self, stage: Stage) -> None:
        faults = stage.trial.faults
        self._is_on = (
            stage.world.tape.stream(f"swarm/{TIME}").chance(0.5) if faults is None else TIME in faults
        )
        self._stage = stage
        self._world = stage.world
        self._dues = Dues(stage)
        self._leases: WeakSet[StoreLease] = WeakSet()
        self._storm = Storm(stage.world.loop, Plan(()), lambda _: None)

    @contextmanager
    def prepared(self) -> Generator[None, None, None]:
        """Set the date, and collect the leases that are granted within the block."""
        if not self._is_on:
            yield
            return
        if (stream := self._world.tape.stream("date")).chance(0.9):
            timings = (schedule.timing for schedule in self._stage.app.declared(Schedule).values())
            zones = sorted({each.zone for each in timings if isinstance(each, Cron)} - {"UTC"})
            self._world.loop.epoch_s = _draw_date(stream, zones)
            self._storm.note("date", TIME, f"it is {self._date()}", 0.0)

        def collecting(original: Callable[..., None]) -> Callable[..., None]:
            def init(lease: StoreLease, *args: object) -> None:
                original(lease, *args)
                self._leases.add(lease)

            return init

        with closing(Patches()) as patches:
            patches.replace(StoreLease, "__init__", collecting)
            patches.on_close(self._world.storms.append, self._storm)
            yield

    def most(self) -> int:
        """Return how many jumps to make at most: none if they could make no difference to the program."""
        if not self._is_on:
            return 0
        if self._dues.goals() or any(host.clock.was_read for host in self._world.hosts.values()):
            return _JUMPS
        return 1 if self._dues.retentions() else 0

    async def run(self, is_at_work: Callable[[], bool], has_failed: Callable[[], bool]) -> None:
        """Make some jumps. `is_at_work` says whether a run of a workload is under way."""
        stage, world = self._stage, self._world
        last_event = world.loop.events + world.tape.stream("jumps").spread(*_EVENTS, calm=_EVENTS[1])

        async def rest() -> bool:
            return not has_failed() and world.loop.events < last_event and await self._rest(is_at_work)

        for number in range(self.most()):
            stream = world.tape.stream(label := f"jump/{number}")
            if stream.chance(0.6 if number else 1.0):
                if not await rest():
                    break
                for plugin in stage.plugins:
                    await plugin.before_jump()
                is_aimed = stream.chance(0.3) and AIMED in (stage.trial.faults or (AIMED,))
                async with stage.aim.active() if is_aimed else nullcontext():
                    await self._jump(label, stream, rest)
        stage.rest.open()

    async def _jump(self, label: str, stream: Stream, rest: Callable[[], Awaitable[bool]]) -> None:
        """Hop to a goal. The clients work there, and at some of the stops before it."""
        world, goals = self._world, sorted((*self._dues.goals(), *self._dues.retentions()))
        span_s = stream.choose([*goals[:1], *goals[len(goals) // 2 :][:1], *goals[-1:], *_SPANS_S])
        began_s = worked_s = world.time
        end_s = began_s + span_s * stream.choose((1.0, 1.2, 2.1))
        self._dues.is_far = end_s > began_s + 10 * DAY_S
        share = stream.choose((0.0, 0.1, 0.5))
        skipped = ", ".join(sorted({schedule.label for schedule in self._dues.frequent()}))
        self._storm.note(label, TIME, "time passes", 0.0)
        while world.time < end_s and await rest():
            left_s, most_s = end_s - world.time, _GROWTH * (world.time - worked_s) + _LEAST_HOP_S
            hop_s = min(left_s, most_s, *self._dues.stops())
            is_working = hop_s == left_s or (hop_s < most_s and stream.chance(share))
            await self._hop(max(_LEAST_HOP_S, hop_s - (_WORK_S / 2 if is_working else 0)))
            what = f"{_in_words(world.time - began_s)} pass, until {self._date()}"
            what += f", without most ticks of {skipped}" if skipped else ""
            self._storm.fired[-1] = Fired(label, TIME, began_s, 0.0, what)
            await asyncio.sleep(_WAKE_S)
            if is_working and await rest():
                self._stage.rest.open()
                await asyncio.sleep(_WORK_S)
                worked_s = world.time

    async def _hop(self, seconds: float) -> None:
        for lease in self._leases:
            if lease.ttl_s <= SHORT_LEASE_S:
                lease.renewed_at += seconds
        self._world.loop.jump(seconds)
        await self._stage.engine.end_long_leases()
        await self._dues.skip_ticks()

    async def _rest(self, is_at_work: Callable[[], bool]) -> bool:
        """Hold the clients back, and wait until nothing is under way; return whether that has come about."""
        stage, world = self._stage, self._world
        stage.rest.close()
        store = stage.engine.memory.store
        storage = StoreStorage(store, RunKeys(stage.app.name))
        work = (
            storage.with_status(Status.RUNNING),
            *storage.without_queue,
            *(prefix for plugin in stage.plugins for prefix in plugin.work),
        )
        end_s, quiet = world.time + _PATIENCE_S, 0
        while quiet < 3 and world.time < end_s:  # One look could fall between an event and its handler.
            await asyncio.sleep(0.03)
            faults = (each for storm in world.storms for each in storm.fired if each.kind != TIME)
            is_busy = (
                any(world.time < each.at_s + each.duration_s + _RECOVERY_S for each in faults)
                or is_at_work()
                or stage.gate.is_closed
                or stage.notebook.busy
                or stage.under_way.is_any()
                or any(store.snapshot(prefix).changes for prefix in work)
            )
            quiet = 0 if is_busy else quiet + 1
        return quiet == 3

    def _date(self) -> str:
        now = datetime.fromtimestamp(self._world.loop.epoch_s + self._world.time, UTC)
        return f"{now:%a %Y-%m-%d %H:%M} UTC"


def _draw_date(stream: Stream, zones: Sequence[str]) -> float:
    """Return a moment shortly before a month or a year ends, or the clocks change."""
    year = stream.choose((2028, 2027))  # The first has a 29th of February.
    month = stream.choose((1, 2, 3, 1 + stream.below(12)))
    moment = datetime(year, month, 1, tzinfo=ZoneInfo(stream.choose(zones or ["UTC"])))
    zone = ZoneInfo(stream.choose(zones or _ZONES))
    if stream.chance(0.6 if zones else 0.3):
        days = [datetime(year, 1, 1, tzinfo=zone) + timedelta(days=day) for day in range(366)]
        changes = [day for day, after in pairwise(days) if day.utcoffset() != after.utcoffset()]
        moment = stream.choose(changes or [moment])
    before_s = stream.spread(10, DAY_S) if stream.chance(0.5) else stream.uniform(0, 4 * DAY_S)
    return float(round(moment.timestamp() - before_s))


def _in_words(seconds: float) -> str:
    if seconds >= 2 * DAY_S:
        return f"{seconds / DAY_S:.0f} days"
    return f"{seconds / HOUR_S:.0f} hours" if seconds >= 2 * HOUR_S else f"{seconds / 60:.0f} minutes"
