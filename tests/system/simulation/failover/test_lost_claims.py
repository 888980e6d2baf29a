"""A run does not wait for the next poll if its node has claimed it, and the engine's answer was lost."""

import asyncio
from contextlib import suppress

import pytest
from virtual import FaultyCluster, virtual

from coterie import App
from coterie.errors import Unavailable

pytestmark = pytest.mark.ci


@pytest.mark.parametrize("after_s", [0, 2], ids=["at its start", "when it is due"])
@pytest.mark.parametrize("idle_s", [1, 101])
@virtual
async def test_a_run_whose_claim_is_lost_begins_within_a_second_and_only_once(
    idle_s: int, after_s: int
) -> None:
    app, ran = App("claims"), []

    @app.task
    async def job() -> None:
        ran.append("job")

    async with FaultyCluster(app) as cluster:
        await asyncio.sleep(idle_s)
        cluster.once(f"/{cluster.nodes[0].runtime.id}/job/", ("lost", 0))
        with suppress(Unavailable):
            await job.options(after_s=after_s).start()
        await asyncio.sleep(after_s + 1)
        assert ran == ["job"]
        await asyncio.sleep(30)
        assert ran == ["job"]
