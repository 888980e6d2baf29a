"""A node can ask whether all nodes understand a new stored form, and refuses nodes that are too old."""

import asyncio

import msgspec
import pytest
from virtual import until, virtual

from coterie import App
from coterie._core.cluster.members import Member
from coterie._core.cluster.releases import all_nodes_understand
from coterie._core.ports.store import Commit, Put
from coterie.errors import Conflict, InvalidConfiguration
from coterie.testing import Cluster


async def add_record(cluster: Cluster, version: str, *, ttl_s: float) -> None:
    """Leave the record of a node that does not renew its lease."""
    member = Member(id="old", name="old", address="", version=version)
    store = cluster.nodes[0].runtime.ports.store
    lease = await store.grant(ttl_s)
    await store.commit(Commit((Put("shop/member/old", msgspec.msgpack.encode(member), lease),)))


@virtual
async def test_a_new_form_waits_for_the_last_node_of_the_previous_release() -> None:
    async with Cluster(App("shop"), nodes=1) as cluster:
        node = cluster.nodes[0].runtime
        assert await all_nodes_understand(node, "0.7")
        assert not await all_nodes_understand(node, "0.10")
        await add_record(cluster, "0.6.3", ttl_s=30)
        await asyncio.sleep(1)
        assert await all_nodes_understand(node, "0.6")
        assert not await all_nodes_understand(node, "0.7")
        await until(lambda: all_nodes_understand(node, "0.7"))


@virtual
async def test_a_stored_schedule_may_need_both_days_once_all_nodes_can_read_that() -> None:
    app = App("shop")

    @app.task
    async def rotate() -> None: ...

    rotations = app.schedules(rotate)
    async with Cluster(app, nodes=1) as cluster:
        await add_record(cluster, "0.6.0", ttl_s=30)
        await asyncio.sleep(1)
        await rotations.add("weekly", cron="0 9 * * tue")
        with pytest.raises(Conflict, match="on every node"):
            await rotations.add("monthly", cron="0 9 1-7 * +tue")
        await asyncio.sleep(40)
        await rotations.add("monthly", cron="0 9 1-7 * +tue")


@virtual
async def test_a_node_waits_for_the_record_of_a_killed_old_node_but_not_for_ever() -> None:
    async with Cluster(App("shop"), nodes=1) as cluster:
        await add_record(cluster, "0.5.0", ttl_s=30)
        await cluster.add()
        await add_record(cluster, "0.5.0", ttl_s=600)
        with pytest.raises(InvalidConfiguration, match=r"the node old still runs Coterie 0\.5\.0"):
            await cluster.add()
