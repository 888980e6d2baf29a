"""Random asyncio bodies whose node dies at every record. Each replay must show what the body saw before."""

import asyncio
import random
from contextlib import suppress
from itertools import pairwise

import pytest
from generated_bodies import app, body, held, number, world
from seeds import few_or_all
from virtual import Fault, FaultyCluster, simulate, stores_records

from coterie import Handle
from coterie.errors import Cancelled, Conflict, Parked

pytestmark = pytest.mark.ci


async def outcome(run: Handle[list[str]]) -> list[str]:
    """Return what a run leaves held. A step that was in progress at several deaths parks it for a while."""
    while True:
        try:
            return await run.result()
        except Cancelled as cancelled:
            if "stuck" in cancelled.message:
                raise
            world.in_doubt.clear()
            return []
        except Parked as parked:
            if "cannot continue" not in parked.message:
                raise
            await run.retry()


async def check(seed: int) -> None:
    world.__init__()  # type: ignore[misc]
    chance, cancels = random.Random(seed), seed % 3 == 0

    def fault(write: str) -> Fault | None:
        if not stores_records(write) or (seed % 2 and chance.random() < 0.7):
            return "slow", chance.choice([0.001, 0.002, 0.01])
        return chance.choice(["killed", "killed", "killed", "late"]), chance.choice([0, 0, 0.005])

    async with FaultyCluster(app) as cluster, cluster.caller(store=cluster.store):
        cluster.fault = fault
        run = await body.start(seed)
        with suppress(Conflict):  # The run has ended.
            for value in range(30):
                await run.signal(number, value)
                if cancels and value == seed % 4:
                    await asyncio.sleep(chance.random() * 10)
                    await run.retry()  # Cancelling a parked run would interrupt even its cleanup steps.
                    await run.cancel()
                await asyncio.sleep(chance.choice([0, 0.002, 3]))
        kept = await outcome(run)
        left = {each.key: each.value async for each in held.scan() if each.value}
    assert {*left.values()} <= {1}, "no hold or release has happened twice"
    assert left.keys() - world.in_doubt == {*kept} - world.in_doubt, "a step either returns or is undone"
    assert (world.machines, world.wrong) == (set(), [])
    keys = [key for each in world.keys.values() for key in each]
    assert len(world.keys) == len(keys) == len({*keys}), "each step has one key of its own"
    for before, after in pairwise(world.plays):
        # The record of a step that runs alone is stored with the body's next call, so a crash may lose it.
        durable = [each for each in before if each[3] != before[-1][3]]
        assert after[: len(durable)] == durable
    seen = world.plays[-1] if world.plays else []
    signals = [each[2] for each in seen if each[0] == "receive" and isinstance(each[2], int)]
    assert signals == list(range(len(signals))), "no signal is lost"
    times = [each[3] for each in seen]
    assert times == sorted(times)


@few_or_all("seeds", range(30), range(30, 600))
def test_each_replay_gives_the_body_the_same_results_as_before(seeds: range) -> None:
    for seed in seeds:
        print("seed", seed)
        simulate(lambda seed=seed: asyncio.wait_for(check(seed), 3600), seed)  # type: ignore[misc]
