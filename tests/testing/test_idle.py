"""`run_until_idle` and `advance` wait for all work, however slowly the engine answers their questions."""

import asyncio
import random

import pytest
from virtual import simulate

from coterie import App
from coterie.testing import Cluster


class SlowReads:
    """A Store whose scans take a random time, so that work moves on in the middle of a check."""

    def __init__(self, store, seed):
        self._store = store
        self._random = random.Random(seed)

    def __getattr__(self, name):
        return getattr(self._store, name)

    async def scan(self, prefix, **options):
        await asyncio.sleep(self._random.choice([0, 0, 0.01]))
        return await self._store.scan(prefix, **options)


@pytest.mark.parametrize("wait", [Cluster.run_until_idle, lambda cluster: cluster.advance(0)])
@pytest.mark.parametrize("seed", range(8))
def test_runs_that_take_turns_in_a_queue_all_finish(seed, wait):
    app = App("turns")
    done = []

    @app.task(queue=app.queue("single", concurrency=1))
    async def note(number: int) -> None:
        await asyncio.sleep(0.005)
        done.append(number)

    class SlowCluster(Cluster):
        def _store_of(self, name, store):
            return SlowReads(store, seed)

    async def main():
        async with SlowCluster(app, nodes=1) as cluster:
            await note.start_many([(number,) for number in range(40)], id=str)
            await wait(cluster)
            assert sorted(done) == [*range(40)]

    simulate(main)
