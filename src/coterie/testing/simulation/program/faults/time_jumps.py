"""Skips days or months of simulated time after the fault phase, to test timers, schedules and expiry.

A *jump* consists of *hops*. Each hop advances the clocks of all hosts while the program is idle, and stops at
the next due time, so that timers fire on time. Heartbeats are skipped, and the leases that they would have
renewed are extended instead. The heartbeats of one idle week would take about 25 minutes to simulate.
"""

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

from ...host.patches import Patches
from ...standin.server import MAX_RENEWED_LEASE_S
from ...storms import Fired, Plan, Storm
from ...tape import Stream
from ..stage import Stage
from .aimed import AIMED, TIME
from .due_times import HOUR_S, DueTimes

_MAX_JUMPS = 4
_EVENT_BUDGET = (20_000, 400_000)
"""The range from which a simulation's budget for time jumps is drawn, in event loop callbacks."""
_SPANS_S = (2 * HOUR_S, DAY_S, 3 * DAY_S, 8 * DAY_S, 32 * DAY_S)
"""Jump lengths that are tried even if nothing is due, because the program may compare timestamps itself."""
_LEAST_HOP_S = 50.0
"""The shortest advance of the clocks: under a minute, after which a schedule's tick counts as missed."""
_GROWTH = 20
"""A hop is at most this multiple of the time since the clients last ran, so timers are not very late."""
_WAKE_S = 1.2
"""How long the simulation runs after advancing the clocks, so that all overdue timers fire."""
_WORK_S = 6.0
"""How long the clients run when a time jump stops. They start before the due timer, to race with it."""
_RECOVERY_S = 10.0
"""How long after a fault the cluster counts as busy."""
_IDLE_TIMEOUT_S = 60.0
_ZONES = ("Europe/Berlin", "America/New_York")
"""The zones whose changes of daylight saving time are tried if no schedule names one."""


class TimeJumps:
    """Picks the start date of a simulation, and makes its time jumps."""

    def __init__(self, stage: Stage) -> None:
        faults = stage.trial.faults
        if faults is None:
            self._is_on = stage.world.tape._stream(f"swarm/{TIME}").chance(0.5)
        else:
            self._is_on = TIME in faults
        self._stage = stage
        self._world = stage.world
        self._due_times = [DueTimes(each) for each in stage.apps]
        self._leases: WeakSet[StoreLease] = WeakSet()
        self._storm = Storm(stage.world.loop, Plan(()), lambda _: None)

    @contextmanager
    def prepared(self) -> Generator[None]:
        """Set the start date, and track the leases created within the block, which jumps must extend."""
        if not self._is_on:
            yield
            return
        stream = self._world.tape._stream("date")
        if stream.chance(0.9):
            apps = (stage.app for stage in self._stage.apps)
            timings = (schedule._timing for app in apps for schedule in app.declared(Schedule).values())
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
        if self._due(DueTimes.goals) or any(host.clock.was_read for host in self._world.hosts.values()):
            return _MAX_JUMPS
        return 1 if self._due(DueTimes.retentions) else 0

    def _due[T](self, find: Callable[[DueTimes], list[T]]) -> list[T]:
        """Return what `find` finds in all apps."""
        return [found for each in self._due_times for found in find(each)]

    async def run(self, is_at_work: Callable[[], bool], has_failed: Callable[[], bool]) -> None:
        """Make a random number of time jumps. `is_at_work` returns whether a workload is executing."""
        stage = self._stage
        world = self._world
        last_event = world.loop.events + world.tape._stream("jumps").spread(
            *_EVENT_BUDGET, calm=_EVENT_BUDGET[1]
        )

        async def ready_to_hop() -> bool:
            return (
                not has_failed()
                and world.loop.events < last_event
                and await self._wait_until_idle(is_at_work)
            )

        for number in range(self.most()):
            label = f"jump/{number}"
            stream = world.tape._stream(label)
            if stream.chance(0.6 if number else 1.0):
                if not await ready_to_hop():
                    break
                for plugin in stage.all_plugins:
                    await plugin.before_jump()
                is_aimed = stream.chance(0.3) and AIMED in (stage.trial.faults or (AIMED,))
                async with stage.injector.active() if is_aimed else nullcontext():
                    await self._jump(label, stream, ready_to_hop)
        stage.jump_gate.open()

    async def _jump(self, label: str, stream: Stream, ready_to_hop: Callable[[], Awaitable[bool]]) -> None:
        """Advance time in hops to a random destination. The clients run there, and at some earlier stops."""
        world = self._world
        goals = sorted((*self._due(DueTimes.goals), *self._due(DueTimes.retentions)))
        span_s = stream.choose([*goals[:1], *goals[len(goals) // 2 :][:1], *goals[-1:], *_SPANS_S])
        began_s = worked_s = world.time
        end_s = began_s + span_s * stream.choose((1.0, 1.2, 2.1))
        for each in self._due_times:
            each.is_far = end_s > began_s + 10 * DAY_S
        share = stream.choose((0.0, 0.1, 0.5))
        skipped = ", ".join(sorted({schedule._label for schedule in self._due(DueTimes.frequent)}))
        self._storm.note(label, TIME, "time passes", 0.0)
        while world.time < end_s and await ready_to_hop():
            left_s = end_s - world.time
            most_s = _GROWTH * (world.time - worked_s) + _LEAST_HOP_S
            hop_s = min(left_s, most_s, *self._due(DueTimes.stops))
            is_working = hop_s == left_s or (hop_s < most_s and stream.chance(share))
            if is_working:
                hop_s -= _WORK_S / 2
            await self._hop(max(_LEAST_HOP_S, hop_s))
            what = f"{_format_duration(world.time - began_s)} pass, until {self._date()}"
            if skipped:
                what += f", without most ticks of {skipped}"
            self._storm.fired[-1] = Fired(label, TIME, began_s, 0.0, what)
            await asyncio.sleep(_WAKE_S)
            if is_working and await ready_to_hop():
                self._stage.jump_gate.open()
                await asyncio.sleep(_WORK_S)
                worked_s = world.time

    async def _hop(self, seconds: float) -> None:
        for lease in self._leases:
            if lease.ttl_s <= MAX_RENEWED_LEASE_S:
                lease.renewed_at += seconds
        self._world.loop.jump(seconds)
        for stage, due_times in zip(self._stage.apps, self._due_times, strict=True):
            await stage.engine.end_long_leases()
            await due_times.skip_ticks()

    async def _wait_until_idle(self, is_at_work: Callable[[], bool]) -> bool:
        """Pause the clients, and wait until the cluster is idle. Return False after a timeout."""
        stage = self._stage
        world = self._world
        stage.jump_gate.close()
        end_s = world.time + _IDLE_TIMEOUT_S
        idle_polls = 0
        while idle_polls < 3 and world.time < end_s:  # One poll could fall between an event and its handler.
            await asyncio.sleep(0.03)
            faults = (each for storm in world.storms for each in storm.fired if each.kind != TIME)
            is_busy = (
                any(world.time < each.at_s + each.duration_s + _RECOVERY_S for each in faults)
                or is_at_work()
                or stage.gate.is_closed
                or stage.is_busy
                or stage.running_handlers.is_any()
                or any(map(_has_work, stage.apps))
            )
            idle_polls = 0 if is_busy else idle_polls + 1
        return idle_polls == 3

    def _date(self) -> str:
        now = datetime.fromtimestamp(self._world.loop.epoch_s + self._world.time, UTC)
        return f"{now:%a %Y-%m-%d %H:%M} UTC"


def _has_work(stage: Stage) -> bool:
    """Return whether the Store of an app holds work that is in progress or due."""
    store = stage.engine.memory.store
    storage = StoreStorage(store, RunKeys(stage.app.name))
    prefixes = (
        storage.with_status(Status.RUNNING),
        *storage.without_queue,
        *(prefix for plugin in stage.plugins for prefix in plugin.work),
    )
    return any(store.snapshot(prefix).changes for prefix in prefixes)


def _draw_date(stream: Stream, zones: Sequence[str]) -> float:
    """Return a random Unix time shortly before the end of a month or a daylight saving change."""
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


def _format_duration(seconds: float) -> str:
    if seconds >= 2 * DAY_S:
        return f"{seconds / DAY_S:.0f} days"
    if seconds >= 2 * HOUR_S:
        return f"{seconds / HOUR_S:.0f} hours"
    return f"{seconds / 60:.0f} minutes"
