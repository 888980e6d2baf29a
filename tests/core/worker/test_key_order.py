"""With `per_key=1`, the runs of a key finish in their order, and a retrying task holds up no other key."""

import asyncio
from collections import defaultdict
from random import Random

import pytest
import servers
from seeds import SEED
from virtual import FaultyCluster, entries, until, virtual

from coterie import App, Retry
from coterie._core.ports.store import Commit, Put
from coterie.errors import RateLimited
from coterie.testing import Cluster

LIMITS = [{}, {"concurrency": 2}, {"per_s": 500}]


async def check_order(limits: dict[str, int], engine: str) -> None:
    app, dice = App("index"), Random(SEED)
    queue = app.queue("pages", per_key=1, **limits)
    failures = {number: dice.choice((0, 0, 1, 2)) for number in range(40)}
    written, at_work, most = defaultdict(list), set(), []

    @app.task(queue=queue, retry=Retry(base_s=0.02, longest_s=0.05))
    async def write(key: str, number: int) -> None:
        at_work.add(number)
        most.append(len(at_work))
        await asyncio.sleep(0.005)
        at_work.remove(number)
        if failures[number]:
            failures[number] -= 1
            raise OSError
        written[key].append(number)

    @app.task(queue=queue)
    async def snooze() -> None:
        raise RateLimited("not today", retry_after_s=3600)

    async with Cluster(app, nodes=2, lease_s=30, engine=engine):
        snoozers = [await snooze.options(key=key).start() for key in "xyz"]
        behind = await write.options(key="x").start("x", 0)
        keys = {number: dice.choice("abcde") for number in range(1, 40)}
        runs = [await write.options(key=key).start(key, number) for number, key in keys.items()]
        for run in runs:
            await run.result()
        assert "x" not in written
        await snoozers[0].cancel()
        await behind.result()
    assert all(numbers == sorted(numbers) for numbers in written.values())
    assert max(most) <= limits.get("concurrency", 5)


@pytest.mark.parametrize("limits", LIMITS, ids=str)
@virtual
async def test_a_retry_is_not_overtaken(limits: dict[str, int]) -> None:
    await check_order(limits, "memory://")


@pytest.mark.servers("postgres")
@pytest.mark.parametrize("limits", LIMITS[:2], ids=str)
async def test_a_retry_is_not_overtaken_on_postgres(limits: dict[str, int]) -> None:
    await check_order(limits, servers.postgres_url())


@virtual
async def test_a_key_that_an_older_release_has_left_held_is_freed() -> None:
    app, done = App("index"), []

    @app.task(queue=app.queue("pages", per_key=1, concurrency=2))
    async def write() -> None:
        done.append(True)

    async with FaultyCluster(app) as cluster:
        left = "index/runs/held/pages/a/0000000001.000000/write/gone"
        await cluster.store.commit(Commit((Put(left, b""),)))
        await write.options(key="a").start()
        await until(lambda: done)
        assert left not in [each.key for each in await entries(cluster.store, app)]
