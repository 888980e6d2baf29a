"""Every tick has its effect exactly once, while nodes are killed between ticks, at ticks and within runs."""

import asyncio
import random
from collections import Counter
from functools import partial

import pytest
from seeds import few_or_all
from virtual import FaultyCluster, increment, simulate

from coterie import App, SchedulePolicy, Tick

pytestmark = pytest.mark.ci

PERIOD_S = 10


async def crash_around_ticks(seed: int) -> int:
    """Check the effects of all ticks, and return how many attempts were cut off by a crash."""
    app, chance = App("ticking"), random.Random(seed)
    effects, attempts = app.map("effects", int), Counter[tuple[float, int]]()

    @app.every(PERIOD_S, policy=SchedulePolicy(missed="all", overlap="queue"))
    async def work(tick: Tick) -> None:
        attempts[tick.due, tick.attempt] += 1
        await asyncio.sleep(chance.choice((0.0, 1.0, 4.0)))
        await increment(effects, str(round(tick.due)))

    async with FaultyCluster(app, nodes=3) as cluster, cluster.caller(store=cluster.store):
        clock = cluster.nodes[0]._clock
        for _ in range(15):
            await asyncio.sleep(
                PERIOD_S - clock.time() % PERIOD_S + chance.choice((-1, 0, 0.003, 0.15, 0.5, 2))
            )
            for _ in range(chance.choice((1, 1, 2, 3))):
                await cluster.kill(chance.randrange(len(cluster.nodes)))
            await asyncio.sleep(chance.choice((0.1, 3, 25)))
            while len(cluster.nodes) < 3:
                await cluster.add()
        await asyncio.sleep(6 * PERIOD_S)
        await work.pause()
        await asyncio.sleep(PERIOD_S)
        counts = {int(item.key): item.value async for item in effects.scan()}
    assert counts == dict.fromkeys(range(min(counts), max(counts) + 1, PERIOD_S), 1)
    assert len(counts) > 15
    assert set(attempts.values()) == {1}, "one node makes each attempt"
    return len(attempts) - len(counts)


@few_or_all("seeds", range(2), range(2, 30))
def test_every_tick_has_its_effect_once_whenever_nodes_die(seeds: range) -> None:
    cut_off = sum(simulate(partial(crash_around_ticks, seed), seed) for seed in seeds)
    assert cut_off >= len(seeds), "with a single seed, every crash may miss the run"
