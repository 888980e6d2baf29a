"""A daily job over many days on nodes that crash.

The nodes share a Store in one process of virtual time; each has its own binding, as on real machines. They
are killed between ticks, around the moment of a tick, and while a run is under way, and come back later. The
effect of a run is a commit under its fence, so what counts is what the Store accepted.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from coterie._core.engines.memory.store import MemoryStore
from coterie._core.kernel.executions import Supervisor
from coterie._core.ports.bindings import Bindings
from coterie._core.ports.context import CURRENT, Call
from coterie._core.ports.store import Commit
from coterie._core.ports.system import SystemClock, SystemEntropy
from coterie._core.state.coordination import Coordination
from coterie._core.work.schedules import Cron, Schedule, SchedulePolicy, Tick
from coterie._core.work.schedules.runner import ScheduleRunner
from coterie.testing.simulation import Violation, World

DAY_S = 86400.0


class RightClock(SystemClock):
    """Stands in for the clock of a cluster."""

    async def after(self, seconds: float) -> float:
        return self.time() + seconds


class Site:
    """Three nodes, and what their job did: how often each tick was started and had its effect."""

    def __init__(self, policy: SchedulePolicy) -> None:
        self.store = MemoryStore(clock=SystemClock())
        self.started: Counter[float] = Counter()
        self.attempts: Counter[tuple[float, int]] = Counter()
        self.effects: Counter[float] = Counter()
        self.job = Schedule("daily", self.work, Cron("0 3 * * *", "Europe/Berlin"), policy)
        self.nodes: dict[str, tuple[asyncio.Task[None], Coordination]] = {}
        self.crashes = 0

    async def work(self, tick: Tick) -> None:
        self.started[tick.due] += 1
        self.attempts[tick.due, tick.attempt] += 1
        await asyncio.sleep(random.choice((0.0, 1.0, 30.0)))
        # The effect, and who has it, in one commit that the Store may refuse.
        await self.store.commit(Commit((), (), tick.checks, tick.fences))
        self.effects[tick.due] += 1

    def start(self, name: str) -> None:
        here = Coordination(
            self.store,
            "app",
            clock=SystemClock(),
            entropy=SystemEntropy(),
            node=name,
            lease_s=30.0,
        )

        async def live() -> None:
            supervisor = Supervisor(self.store, here.clock, here.entropy)
            CURRENT.set(Call(name, Bindings({Coordination: here, Supervisor: supervisor})))
            await ScheduleRunner(self.job, here, RightClock(), longest_sleep_s=DAY_S).run()

        self.nodes[name] = (asyncio.create_task(live()), here)

    async def crash(self, name: str) -> None:
        task, here = self.nodes.pop(name)
        await here.close()  # Not a word to the Store: its keys stay until their lease is over.
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        self.crashes += 1


async def days(world: World, count: int, policy: SchedulePolicy) -> dict[str, Any]:
    site = Site(policy)
    names = ("a", "b", "c")
    for name in names:
        site.start(name)
    await asyncio.sleep(60)
    begun_s = world.time
    for _ in range(count // 10):
        # To some moment around a tick, mostly.
        await asyncio.sleep(random.uniform(0, 20) * DAY_S)
        now = SystemClock().time()
        to_tick_s = site.job.timing.next_after(now) - now
        await asyncio.sleep(to_tick_s + random.choice((-1.0, 0.0, 0.05, 0.15, 0.5, 10.0)))
        for name in random.sample(names, random.choice((1, 1, 2, 3))):
            if name in site.nodes:
                await site.crash(name)
        await asyncio.sleep(random.choice((0.1, 100.0, 10_000.0)))
        for name in names:
            if name not in site.nodes:
                site.start(name)
    await asyncio.sleep(2 * DAY_S)
    for name in list(site.nodes):
        await site.crash(name)
    lived_days = round((world.time - begun_s) / DAY_S)
    await site.store.close()
    return judge(site, lived_days)


def judge(site: Site, lived_days: int) -> dict[str, Any]:
    ticks = sorted(site.effects)
    twice = [attempt for attempt, times in site.attempts.items() if times != 1]
    _demand(not twice, f"{len(twice)} attempts were made by more than one node, the first at {twice[:1]}")
    doubles = [tick for tick, times in site.effects.items() if times != 1]
    _demand(not doubles, f"{len(doubles)} ticks had their effect more than once, the first at {doubles[:1]}")
    expected, moment = [], ticks[0]
    while moment <= ticks[-1]:
        expected.append(moment)
        moment = site.job.timing.next_after(moment)
    _demand(
        ticks == expected,
        f"{len(set(expected) - set(ticks))} of {len(expected)} ticks never had their effect",
    )
    _demand(len(expected) >= lived_days - 3, f"{len(expected)} ticks in {lived_days} days")
    return {
        "ticks": len(ticks),
        "days": lived_days,
        "crashes": site.crashes,
        "again": sum(times > 1 for times in site.started.values()),
    }


def _demand(condition: bool, sentence: str) -> None:
    if not condition:
        raise Violation(sentence, promise="every tick exactly once")


def many_days(count: int) -> Callable[[World], Awaitable[dict[str, Any]]]:
    return partial(days, count=count, policy=SchedulePolicy(missed="all", overlap="queue", crashed="again"))
