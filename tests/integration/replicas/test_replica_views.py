"""What operators see of replicas. Each test counts for itself what the figures must be."""

from __future__ import annotations

import asyncio
import errno
import json
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import pytest

from coterie import (
    AddWinsSet,
    App,
    Conflict,
    EncryptionKeys,
    InvalidArgument,
    NotFound,
    Overloaded,
    Register,
    Unavailable,
)
from coterie.gateway.admin import diagnosis, replicas
from coterie.gateway.admin.doctor import doctor
from coterie.gateway.admin.replicas import (
    MapHealth,
    Replication,
    compare_replicas,
    forget_replica,
    replication,
)
from coterie.kernel.questions import TIMEOUT_S
from coterie.kernel.tenancy import as_tenant
from coterie.node import Node, connect
from coterie.ports.context import CURRENT
from coterie.state.merged import inspection
from coterie.state.merged.block import ReplicationBlock
from coterie.testing import Cluster

app = App("shop")
app.map("stock", int)
carts = app.map("carts", AddWinsSet[str], consistency="eventual")
names = app.map("names", Register[str], consistency="causal")
notes = app.map("notes", Register[str], consistency="causal", per_tenant=True)
likes = app.map("likes", AddWinsSet[str], consistency="eventual", replicas=1)
cards = app.map(
    "cards", Register[str], consistency="eventual", encrypt=EncryptionKeys("kQ3v9ZtL0pXw7RbN5mYc2HsD8fJg4UaE")
)


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inspection, "_CENSUS_REST", 0)
    monkeypatch.setattr(diagnosis, "LAG_S", 0.01)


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
        while any(
            each.ready() or not all(p.reachable for p in block(each).sync.peers.values())
            for each in shop.nodes
        ):
            await asyncio.sleep(0.01)
        yield shop


def block(node: Node) -> Any:
    return node.runtime.block(ReplicationBlock)


async def on(node: Node, work: Awaitable[object]) -> None:
    token = CURRENT.set(node.call)
    await work
    CURRENT.reset(token)


def of(found: Replication, name: str) -> MapHealth:
    return next(each for each in found.maps if each.name == name)


def metric(node: Node, name: str, *labels: str) -> float:
    family = next(each for each in node.collect() if each.name == f"coterie_replication_{name}")
    return next(each.value for each in family.samples if each.labels == labels)


@asynccontextmanager
async def outside(shop: Shop) -> AsyncIterator[Any]:
    """An operator's shell, which reaches both sides of a partition."""
    ports = msgspec.structs.replace(shop.nodes[0].runtime.ports, wire=shop.network.wire("operator"))
    async with connect(app, ports=ports) as connection:
        yield connection.runtime


async def test_a_partition_shows_from_inside_and_outside_until_it_heals() -> None:
    async with running() as shop:
        a, b = shop.nodes
        shop.network.cut(a.name, b.name)
        for node, keys in ((a, "xyz"), (b, "x")):
            for key in keys:
                await on(node, carts.put(key, [node.name]))
            await on(node, names.put("ada", node.name))
        inside = await shop.sees(lambda _: metric(a, "unreachable_peers") and metric(b, "unreachable_peers"))
        assert (inside.healthy, inside.summary) == (False, "shop-2 cannot be reached.")
        assert [(each.behind, each.lag_s > 0) for each in of(inside, "carts").copies] == [
            (0, False),
            (3, True),
        ]
        assert (of(inside, "carts").available, of(inside, "carts").wanted) == (1, 2)
        assert [metric(node, "backlog_changes", "carts") for node in (a, b)] == [3, 1]
        assert metric(a, "lag_seconds", "carts") > 0
        assert "cannot reach shop-2" in a.facts().blocks["replication"]["warning"]
        assert (await compare_replicas(a.runtime, "carts", "x")).silent == ["shop-2"]
        async with outside(shop) as runtime:
            both = await replication(runtime)
            assert both.summary == "shop-1 cannot reach shop-2."
            assert [each.behind for each in of(both, "carts").copies] == [1, 3]
            [x] = (await compare_replicas(runtime, "carts", "x")).keys
            assert {node: json.loads(each.value) for node, each in x.values.items()} == {
                n.name: [n.name] for n in (a, b)
            }
            await asyncio.sleep(diagnosis.LAG_S)
            assert "replica_lag" in [each.check for each in (await doctor(runtime)).findings]
        shop.network.heal(a.name, b.name)
        healed = await shop.sees(
            lambda found: found.summary == "All replicas agree." and of(found, "names").conflicts
        )
        assert [(of(healed, n).keys, of(healed, n).conflicts) for n in ("carts", "names", "notes")] == [
            (3, 0),
            (1, 1),
            (0, 0),
        ]
        [ada] = (await compare_replicas(a.runtime, "names", only="conflicts")).keys
        assert (ada.differs, ada.values["shop-1"].concurrent) == (False, ['"shop-1"', '"shop-2"'])
        await names.put("ada", "Ada")
        await shop.sees(lambda found: of(found, "names").conflicts == 0)


async def test_paging_finds_exactly_the_keys_that_differ(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replicas, "_PAGE", 4)
    monkeypatch.setattr(replicas, "_MAX_PAGES", 2)
    keys, chance = [f"{n:03}" for n in range(120)], random.Random(1)
    common, different = keys[::2], sorted(chance.sample(keys, 30))
    async with running() as shop:
        await asyncio.gather(*(carts.put(key, ["tea"], write=2) for key in common))
        shop.network.cut("shop-1", "shop-2")
        await asyncio.gather(*(on(chance.choice(shop.nodes), carts.put(key, ["jam"])) for key in different))
        async with outside(shop) as runtime:
            for only, wanted in (("different", different), ("", sorted({*common, *different}))):
                found, page = [], None
                while page is None or page.after:
                    page = await compare_replicas(
                        runtime, "carts", only=only, limit=3, after=page.after if page else ""
                    )
                    found += [each.key for each in page.keys]
                assert found == wanted
            [prefix_of_others] = (await compare_replicas(runtime, "carts", "00")).keys
            assert all(each.absent for each in prefix_of_others.values.values())


async def test_hints_are_counted_and_a_lost_node_is_forgotten() -> None:
    wide = App("shop")
    likes = wide.map("likes", AddWinsSet[str], consistency="eventual", replicas=2)
    async with Shop(wide, nodes=3, lease_s=60) as shop:
        a = shop.nodes[0]
        with pytest.raises(Conflict, match="is running"):
            await forget_replica(a.runtime, "shop-2")
        with pytest.raises(NotFound, match="shop-9"):
            await forget_replica(a.runtime, "shop-9")
        while (sync := block(a).sync) is None or sync.placement.moving:
            await asyncio.sleep(0.05)
        await shop.kill(2)
        await shop.kill(1)
        keys = [str(n) for n in range(20)]
        theirs = sum("shop-1" not in block(a).roster.owners(likes.log_name(f"likes/{key}")) for key in keys)
        await asyncio.gather(*(likes.put(key, ["ada"]) for key in keys))
        assert 0 < theirs == of(await replication(a.runtime), "likes").hints == metric(a, "hints", "likes")
        assert "shop-2" in await shop.finds("replica_lost")
        assert "likes have 0 of their 2" in await shop.finds("keys_unavailable")
        await forget_replica(a.runtime, "shop-2")
        await forget_replica(a.runtime, "shop-3")
        after = await shop.sees(lambda found: of(found, "likes").keys == len(keys))
        assert (after.healthy, of(after, "likes").hints, len(after.nodes)) == (True, 0, 1)


async def test_a_stopped_node_is_no_problem_but_too_few_nodes_are() -> None:
    small = App("small")
    small.map("likes", AddWinsSet[str], consistency="eventual", replicas=2)
    async with Shop(small, nodes=2, lease_s=60) as shop:
        await shop.stop(1)
        found = await shop.sees(lambda found: found.healthy)
        assert [each.state for each in found.nodes] == ["up", "stopped"]
        assert "1 of their 2" in await shop.finds("under_replicated")


async def test_a_full_disk_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    async with running() as shop:
        with monkeypatch.context() as patch:
            patch.setattr(block(shop.nodes[1]).storage.journal, "_write", full)
            await carts.put("ada", ["tea"])
            assert (await shop.finds("replica_failing")).startswith("shop-2 does not accept changes")
            assert metric(shop.nodes[1], "disk_failing") == 1
        await shop.sees(lambda found: found.summary == "All replicas agree.")


async def test_values_of_other_tenants_and_encrypted_ones_are_withheld() -> None:
    async with running() as shop:
        runtime = shop.nodes[0].runtime
        for tenant in ("acme", "acme2"):
            with as_tenant(tenant):
                await notes.put(f"of {tenant}", "text")
        assert [each.key for each in (await compare_replicas(runtime, "notes", tenant="acme")).keys] == [
            "of acme"
        ]
        await cards.put("ada", "4111", write=2)
        found = await compare_replicas(runtime, "cards")
        assert found.keys
        assert "4111" not in repr(found)
        with pytest.raises(InvalidArgument, match="strong map"):
            await compare_replicas(runtime, "stock")


async def test_a_node_keeps_few_snapshots_and_never_guesses_at_a_lost_one() -> None:
    async with running() as shop:
        await carts.put("ada", ["tea"])
        here = block(shop.nodes[0])

        def ask(token: str, log: str) -> Awaitable[object]:
            return here.messenger.ask(here.roster.records["shop-1"], "snapshot", (token, log), object, 60)

        for token in "abcd":
            await ask(token, "carts")
        with pytest.raises(Overloaded):
            await ask("e", "carts")
        with pytest.raises(Unavailable, match="expired"):
            await ask("e", "")
