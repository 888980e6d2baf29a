"""What operators see of replicas. Each test counts for itself what the figures must be."""

import asyncio
import errno
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import pytest

from coterie import App
from coterie._core.cluster.node_requests import TIMEOUT_S
from coterie._core.node import Node, connect
from coterie._core.ports.context import CURRENT
from coterie._ops.doctor.doctor import doctor
from coterie.replicated import AddWinsSet, CausalMap, EventualMap, Register
from coterie.replicated.admin import MapHealth, Replication, replication
from coterie.replicated.merged import block as replication_block
from coterie.replicated.merged import inspection
from coterie.replicated.merged.block import ReplicationBlock
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

app = App("shop")
app.map("stock", int)
carts = EventualMap(app, "carts", AddWinsSet[str])
names = CausalMap(app, "names", Register[str])
notes = CausalMap(app, "notes", Register[str])

AGREED = "All copies agree with the engine."


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inspection, "_CENSUS_REST", 0)
    monkeypatch.setattr(replication_block, "LAG_S", 0.01)


class Shop(Cluster):
    async def sees(self, condition: Callable[[Replication], object], at: int = 0) -> Replication:
        while not condition(found := await replication(self.nodes[at].runtime)):
            await asyncio.sleep(0.05)
        return found

    async def finds(self, check: str) -> str:
        while True:
            for each in (await doctor(self.nodes[0].runtime)).findings:
                if each.check == check:
                    return each.summary
            await asyncio.sleep(0.05)


@asynccontextmanager
async def running() -> AsyncIterator[Shop]:
    TIMEOUT_S.set(30)
    async with Shop(app, nodes=2, lease_s=60) as shop:
        yield shop


def block(node: Node) -> Any:
    return node.runtime.block(ReplicationBlock)


async def on(node: Node, work: Awaitable[object]) -> None:
    token = CURRENT.set(node._call)
    await work
    CURRENT.reset(token)


def of(found: Replication, name: str) -> MapHealth:
    return next(each for each in found.maps if each.name == name)


def metric(node: Node, name: str, *labels: str) -> float:
    family = next(each for each in node.runtime.collect() if each.name == f"coterie_replication_{name}")
    return next(each.value for each in family.samples if each.labels == labels)


@asynccontextmanager
async def outside(shop: Shop) -> AsyncIterator[Any]:
    """An operator's shell, which reaches both sides of a partition."""
    ports = msgspec.structs.replace(shop.nodes[0].runtime.ports, wire=shop.network._wire("operator"))
    async with connect(app, ports=ports) as connection:
        yield connection.runtime


async def test_a_partition_shows_from_inside_and_outside_until_it_heals() -> None:
    async with running() as shop:
        a, b = shop.nodes
        for other in (a.name, "log"):
            shop.network.cut(b.name, other)
        for node, keys in ((a, "x"), (b, "xyz")):
            for key in keys:
                await on(node, carts.put(key, [node.name], durable=node is a))
            await on(node, names.put("ada", node.name, durable=node is a))
        inside = await shop.sees(lambda _: block(b).followers["carts"].problem)
        assert (inside.healthy, inside.summary) == (False, "shop-2 cannot be reached.")
        assert [each.state for each in inside.nodes] == ["up", "unreachable"]
        assert [each.node for each in of(inside, "carts").copies] == ["shop-1"]
        assert [metric(node, "undelivered_changes", "carts") for node in (a, b)] == [0, 3]
        assert metric(b, "lag_seconds", "carts") > 0
        assert b._facts().blocks["replication"]["warning"] == "the link to the Log is cut"
        async with outside(shop) as runtime:
            both = await replication(runtime)
            assert (both.healthy, both.summary) == (False, "shop-2 cannot reach the engine.")
            copies = of(both, "carts").copies
            assert [(each.behind, each.undelivered) for each in copies] == [(0, 0), (1, 3)]
            await asyncio.sleep(replication_block.LAG_S)
            findings = (await doctor(runtime)).findings
            lags = " ".join(each.summary for each in findings if each.check == "replica_lag")
            assert "shop-2 has not delivered 3 changes of the map carts" in lags
        for other in (a.name, "log"):
            shop.network.heal(b.name, other)
        healed = await shop.sees(lambda found: found.summary == AGREED and of(found, "names").conflicts)
        assert [(of(healed, n).keys, of(healed, n).conflicts) for n in ("carts", "names", "notes")] == [
            (3, 0),
            (1, 1),
            (0, 0),
        ]
        assert [metric(b, name, "carts") for name in ("undelivered_changes", "lag_seconds")] == [0, 0]
        await names.put("ada", "Ada")
        await shop.sees(lambda found: of(found, "names").conflicts == 0)


async def test_a_node_that_only_reads_shows_that_it_has_lost_the_engine() -> None:
    async with running() as shop:
        shop.network.cut("shop-2", "log")
        await carts.put("ada", ["tea"], durable=True)
        found = await shop.sees(lambda found: [each.keys for each in of(found, "carts").copies] == [1, 1])
        assert (found.healthy, found.summary) == (False, "shop-2 cannot reach the engine.")
        assert found.nodes[1].problem == "the link to the Log is cut"


async def test_a_stopped_node_is_no_problem() -> None:
    async with running() as shop:
        await on(shop.nodes[1], carts.put("ada", ["tea"]))
        await shop.stop(1)
        found = await shop.sees(lambda found: found.summary == AGREED and of(found, "carts").keys == 1)
        assert [(each.name, each.state) for each in found.nodes] == [("shop-1", "up")]


async def test_a_full_disk_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    async with running() as shop:
        with monkeypatch.context() as patch:
            patch.setattr(block(shop.nodes[1]).storage.journal, "_write", full)
            await carts.put("ada", ["tea"])
            assert (await shop.finds("replica_failing")).startswith("shop-2 does not accept changes")
            assert metric(shop.nodes[1], "disk_failing") == 1
        await shop.sees(lambda found: found.summary == AGREED)
