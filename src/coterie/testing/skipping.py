"""What `Cluster.advance` needs: a clock that skips ahead, and the next time at which a node has work."""

import asyncio
import math
from collections import Counter
from collections.abc import Generator, Iterable
from contextlib import aclosing, contextmanager
from typing import NamedTuple

from coterie._core.concurrency.background import wait_at_most
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.context import CURRENT
from coterie._core.runs.admission import obstacles_of_queued
from coterie._core.runs.client import Runs
from coterie._core.runs.search import read_runs
from coterie._core.schedules.block import ScheduleBlock
from coterie._core.system import SystemClock
from coterie._core.worker.block import WorkerBlock
from coterie._core.worker.worker import Worker

MAX_STOPS = 100
"""How often one call of `advance` stops for the same schedule, or for other work that repeats."""
_MAX_AWAY_S = 1.0
"""A loop that has not come back to `wait` after this long is waiting for something other than time."""

type _Task = asyncio.Task[object] | None


class _Sleeper(NamedTuple):
    until: float
    run: str


class _Alarm(NamedTuple):
    due_at: float
    woken: asyncio.Event


class _Reading(NamedTuple):
    wall: float
    monotonic: float


class SkippingClock(SystemClock):
    """A clock whose `time` a test can move forward. It knows who is waiting for a later time."""

    def __init__(self) -> None:
        super().__init__()
        self.skipped_s: float = 0.0
        self.stops: Counter[_Task] = Counter()
        """How often the clock has skipped to the alarm of each loop."""
        self._sleepers: dict[asyncio.Event, _Sleeper] = {}
        self._alarms: dict[_Task, _Alarm] = {}
        self._away_since: dict[_Task, float] = {}
        """The loops that have been woken, and are doing their work."""
        self._last_change = _Reading(math.nan, 0.0)

    def time(self) -> float:
        """Return the time. If a test has frozen it, count on from there, or no timer would ever be due."""
        reading = _Reading(super().time(), self.monotonic())
        last = self._last_change
        if reading.wall != last.wall:
            last = self._last_change = reading
        return last.wall + (reading.monotonic - last.monotonic) + self.skipped_s

    async def sleep(self, seconds: float) -> None:
        here = CURRENT.get(None)
        has_passed = asyncio.Event()
        self._sleepers[has_passed] = _Sleeper(self.time() + seconds, "" if here is None else here.run)
        try:
            await wait_at_most(has_passed, seconds)
            while has_passed.is_set() and (left_s := self._sleepers[has_passed].until - self.time()) > 0:
                has_passed.clear()
                await wait_at_most(has_passed, left_s)
        finally:
            del self._sleepers[has_passed]

    async def wait(self, woken: asyncio.Event, seconds: float, *, due_at: float) -> None:
        loop = asyncio.current_task()
        self._away_since.pop(loop, None)
        self._alarms[loop] = _Alarm(due_at, woken)
        try:
            await super().wait(woken, seconds, due_at=due_at)
            self._away_since[loop] = self.monotonic()
        finally:
            del self._alarms[loop]

    def skip(self, seconds: float) -> None:
        """Move `time` forward, and make all who wait for it look again."""
        self.skipped_s += seconds
        self.stops.update(loop for loop, alarm in self._alarms.items() if alarm.due_at <= self.time())
        for woken in (*self._sleepers, *(alarm.woken for alarm in self._alarms.values())):
            woken.set()

    @property
    def sleeping_runs(self) -> set[str]:
        """The paths of the runs that are sleeping on a node."""
        return {sleeper.run for sleeper in self._sleepers.values()}

    def next_due_at(self) -> float:
        """Return when a sleep ends or an alarm is due. That is in the past while a woken loop works."""
        recently = self.monotonic() - _MAX_AWAY_S
        self._away_since = {
            loop: since
            for loop, since in self._away_since.items()
            if since > recently and loop and not loop.done()
        }
        if self._away_since or any(alarm.woken.is_set() for alarm in self._alarms.values()):
            return -math.inf
        alarms = (alarm.due_at for loop, alarm in self._alarms.items() if self.stops[loop] < MAX_STOPS)
        return min([math.inf, *alarms, *(sleeper.until for sleeper in self._sleepers.values())])


@contextmanager
def unfrozen_loop() -> Generator[None]:
    """Let the timers of the running loop fire even if the test freezes `time.monotonic`, as freezegun does.

    Only asyncio's own loop reads that function. Any other loop keeps its clock.
    """
    loop = asyncio.get_running_loop()
    if type(loop) is not asyncio.SelectorEventLoop or "time" in vars(loop):
        yield
        return
    steady = SystemClock().monotonic
    offset_s = loop.time() - steady()  # Timers that exist stay valid.
    vars(loop)["time"] = lambda: steady() + offset_s
    try:
        yield
    finally:
        del vars(loop)["time"]


def wake_workers(nodes: Iterable[Runtime]) -> None:
    """Make the nodes look for timers that are due, and for runs that a rate has held back."""
    for worker in _workers_of(nodes):
        worker.check_timers()
        worker.check_all_queues()


async def next_work_at(nodes: list[Runtime], clock: SkippingClock) -> float:
    """Return when the runs of one app next have something to do. That is in the past while they do."""
    runs = nodes[0].bindings.get(Runs)
    if runs is None:
        return math.inf
    for block in (block for node in nodes for block in node.blocks):
        if isinstance(block, ScheduleBlock) and not await block.is_idle():
            return -math.inf
    asleep = {path for worker in _workers_of(nodes) for path in await _asleep_on(worker, runs, clock)}
    for owner in await runs.storage.owners():
        if any(run.path not in asleep for run in await runs.storage.owned_by(owner)):
            return -math.inf
    times = [math.inf]
    async with aclosing(runs.storage.timers(runs.clock)) as pages:
        async for timers in pages:
            times += [timer.time for timer in timers]
    controls = await runs.controls.read()
    for run, obstacle in await obstacles_of_queued(runs):
        if not controls.is_paused(run.routing.queue):
            times.append(-math.inf if obstacle is None else obstacle.until)
    return min(times)


def _workers_of(nodes: Iterable[Runtime]) -> list[Worker]:
    return [block.worker for node in nodes for block in node.blocks if isinstance(block, WorkerBlock)]


async def _asleep_on(worker: Worker, runs: Runs, clock: SkippingClock) -> list[str]:
    """Return the paths of the runs on a node that only wait for a later time, or for other runs."""
    asleep = []
    for path, executor in list(worker.active.executors.items()):
        awaited = worker.capacity.awaited_by(path)
        unsettled = [run for run in (await read_runs(runs, awaited)).values() if not run.is_settled]
        waits = len(awaited) + len(executor.steps.waits_for_turns)
        is_working = executor.steps.busy > waits or executor.writer.lock.locked()
        if not is_working and len(unsettled) == len(awaited) and (waits or path in clock.sleeping_runs):
            asleep.append(path)
    return asleep
