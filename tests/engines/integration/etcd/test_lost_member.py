"""Locks and elections go on, exclusively, when the engine loses the member that leads it."""

import pytest
from core.locks.workers import check_increments, worker
from lab import servers as lab

pytestmark = [pytest.mark.nightly, pytest.mark.servers("etcd")]


@pytest.mark.parametrize("what", ["lock", "lead"])
async def test_no_increment_is_lost_with_the_leader_of_the_engine(what: str) -> None:
    async with (
        lab.start("etcd", members=3) as cluster,
        worker(cluster.url, what) as first,
        worker(cluster.url, what) as second,
    ):
        await first.more("wrote")
        await second.more("wrote")
        leader = await cluster.leader()
        await cluster.kill(leader)
        for each in (first, second):
            await each.more("wrote")
            await each.more("wrote")
        await cluster.restart(leader)
        await first.more("wrote")
        for each in (first, second):
            await each.end()
        await check_increments(cluster.url, first, second)
