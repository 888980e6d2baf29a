"""Split maps: placement, refusals, bad configurations, and the other blocks on top."""

from __future__ import annotations

import asyncio
import shutil
from collections import Counter
from contextlib import aclosing
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie import (
    Actor,
    AlreadyExists,
    App,
    Conflict,
    EncryptionKeys,
    Fenced,
    SplitApart,
    Transaction,
    Unavailable,
    as_tenant,
    idempotency_key,
    idempotent,
    step,
)
from coterie.errors import CorruptData, InvalidArgument, InvalidConfiguration, TooLarge, Unsupported
from coterie.gateway.admin.doctor import doctor
from coterie.gateway.admin.splits import drain_database, find_split, rebalance_split, splits
from coterie.kernel import Runtime
from coterie.kernel.telemetry import render
from coterie.node import Node, NodeConfig, connect
from coterie.node.data import compare, export_data, import_data, open_data
from coterie.node.data_file import DataFile
from coterie.ports import Durability, mask_url
from coterie.ports.store import Commit
from coterie.security.rekey import rekey
from coterie.state.strong.catalog import Catalog
from coterie.state.strong.splits.block import SplitBlock
from coterie.state.strong.splits.records import Sharding, balanced
from coterie.testing import Cluster

TWO = "customers=memory://a,memory://b"
DATA = {f"c{n:02}/1": n for n in range(40)}


def shop(until: str | None = "/", **options: Any) -> tuple[App, Any]:
    app = App("shop")
    split = None if until is None else app.split("customers", until=until)
    return app, app.map("orders", int, split=split, **options)


async def fill(orders: Any) -> list[int]:
    return await asyncio.gather(*(orders.put(key, value) for key, value in DATA.items()))


async def content(orders: Any) -> dict[str, int]:
    return {item.key: item.value async for item in orders.scan()}


async def move(runtime: Runtime, drained: str = "", name: str = "customers") -> list[int]:
    """Drain a database or rebalance, and return how many partitions the databases have afterwards."""
    await (drain_database(runtime, name, drained) if drained else rebalance_split(runtime, name))
    while not await runtime.block(SplitBlock).move(find_split(runtime, name)):
        await asyncio.sleep(0.01)
    [summary] = await splits(runtime)
    return sorted(each.partitions for each in summary.databases)


def files(folder: Path, names: str, split: str = "customers", main: str = "main") -> NodeConfig:
    urls = ",".join(f"sqlite:///{folder}/{name}.db" for name in names.split())
    return NodeConfig(engine=f"sqlite:///{folder}/{main}.db", store=urls and f"{split}={urls}")


@pytest.fixture
async def spread(tmp_path: Path) -> Path:
    """A folder with `DATA` in the databases a and b."""
    app, orders = shop()
    async with connect(app, config=files(tmp_path, "a b")):
        await fill(orders)
    return tmp_path


def test_the_partition_of_a_key_never_changes() -> None:
    sharding = Sharding("/", {"m": False, "t": True})
    keys = ("m/ada", "m/ada/1/2", "m/bob/1", "t/acme/ada/1")
    assert [sharding.partition(f"shop/map/{key}") for key in keys] == [147, 147, 92, 193]


@given(st.lists(st.sampled_from("abcd"), min_size=1), st.sets(st.sampled_from("abcde"), min_size=1))
def test_a_plan_is_even_and_no_database_both_gives_and_takes(owners: list[str], databases: set[str]) -> None:
    plan = balanced(owners, databases)
    shares = [Counter(plan)[each] for each in databases]
    assert sum(shares) == len(owners)
    assert max(shares) - min(shares) <= 1
    moves = [pair for pair in zip(owners, plan, strict=True) if pair[0] != pair[1]]
    assert not {source for source, _ in moves} & {target for _, target in moves}
    assert balanced(plan, databases) == plan


def test_urls_may_contain_commas_and_equals_signs() -> None:
    urls = (
        "postgres://u:p,w@a:1,b:2/db?sslmode=require",
        "nats://x,y?monitor=http://x:8222,http://y:8222",
        "etcd://u:pw2@x:1,y:2",
        "sqlite:///my files/a,b.db",
    )
    config = NodeConfig(store=f"redis://r orders={','.join(urls)} carts=memory:")
    assert (config.store_url, config.split_urls) == (
        "redis://r",
        {"orders": urls, "carts": ("memory:",)},
    )
    assert mask_url(config.store) == config.store.replace("p,w", "(secret)").replace("pw2", "(secret)")


@pytest.mark.parametrize(
    "store", ["o=", "o=a,b", "o=x://a,", "o=x://a,x://a", "o=x://a o=x://b", "o=x://a x://b"]
)
def test_a_malformed_list_is_refused(store: str) -> None:
    with pytest.raises(InvalidConfiguration, match="'o'"):
        NodeConfig(store=store)


@pytest.mark.parametrize("store", ["", TWO])
async def test_a_transaction_has_one_shard_key_on_any_number_of_databases(store: str) -> None:
    app, orders = shop()

    @app.transactional
    async def append(txn: Transaction, prefix: str, customer: str) -> None:
        txn.put(orders, f"{customer}/{len(await txn.scan(orders, prefix, limit=50))}", 1)

    async with Cluster(app, nodes=1, store=store):
        await asyncio.gather(*(append("ada/", "ada") for _ in range(5)))
        with pytest.raises(SplitApart, match="'customers:ada' and 'customers:bob'"):
            await append("ada/", "bob")
        with pytest.raises(SplitApart, match="spans"):
            await append("ada", "ada")
        assert await content(orders) == {f"ada/{n}": 1 for n in range(5)}


async def test_a_rolling_change_adds_a_database_only_once_all_nodes_have_it() -> None:
    app, orders = shop()
    async with Cluster(app, nodes=1, store=TWO) as cluster:
        await fill(orders)
        cluster.store_urls += ",memory://c"
        runtime = (await cluster.add()).runtime
        with pytest.raises(Unavailable, match=r"shop-1 has not connected to .*memory://c"):
            await move(runtime)
        await cluster.kill(0)
        while True:
            try:
                assert await move(runtime) == [85, 85, 86]
                break
            except Unavailable:  # Until the lease of the dead node ends.
                await asyncio.sleep(0.1)
        assert await content(orders) == DATA


async def test_nothing_moves_while_a_node_does_not_know_the_split() -> None:
    app, orders = shop(None)
    async with Cluster(app, nodes=1) as cluster:
        cluster.store_urls = "orders=memory://a,memory://b"
        runtime = (await cluster.add()).runtime
        await fill(orders)
        with pytest.raises(Unavailable, match="shop-1 does not know the split"):
            await move(runtime, name="orders")
        assert len((await runtime.ports.store.scan("shop/map/orders/")).entries) == len(DATA)


async def test_an_existing_map_is_split_and_comes_back(tmp_path: Path) -> None:
    app, orders = shop(None)
    async with connect(app, config=files(tmp_path, "")):
        await fill(orders)
        old = await orders.get_item("c00/1")
    async with connect(app, config=files(tmp_path, "a b", "orders")) as here:
        assert await orders.get_item("c00/1") == old
        assert await move(here.runtime, name="orders") == [128, 128]
        with pytest.raises(Conflict):
            await orders.put("c00/1", 0, expect=old.version)
        version = await orders.put("c00/1", 0, expect=(await orders.get_item("c00/1")).version)
    with pytest.raises(InvalidConfiguration, match="no configured URL"):
        await Node(app, files(tmp_path, "")).start()
    for listed in ("a b", "b"):
        async with connect(app, config=files(tmp_path, listed, "orders")) as here:
            await move(here.runtime, f"sqlite:///{tmp_path}/{listed[0]}.db", "orders")
    async with connect(app, config=files(tmp_path, "")):
        assert await content(orders) == DATA
        assert (await orders.get_item("c00/1")).version > version > old.version


async def test_urls_may_be_reordered_and_renamed_and_include_the_main_database(spread: Path) -> None:
    app, orders = shop()
    (spread / "a.db").rename(spread / "z.db")
    async with connect(app, config=files(spread, "b main z")) as here:
        assert await move(here.runtime) == [85, 85, 86]
        assert list((await content(orders)).items()) == list(DATA.items())
        with pytest.raises(InvalidArgument, match="no database 'x'"):
            await move(here.runtime, "x")


async def test_a_wrong_configuration_is_refused_and_harms_nothing(spread: Path) -> None:
    (app, orders), (plain, unsplit), joined, renamed = shop(), shop(None), App("shop"), App("shop")
    shutil.copy(spread / "a.db", spread / "copy.db")
    notes = app.map("notes", int)
    joined.map("notes", int, split=joined.split("customers", until="/"))
    renamed.map("orders", int, split=renamed.split("clients", until="/"))
    async with connect(app, config=files(spread, "a b")):
        await notes.put("x", 1)
    async with connect(plain, config=files(spread, "", main="used")):
        await unsplit.put("x", 1)
    for program, config, message in (
        (app, files(spread, "a"), r"b\.db\), but no configured URL"),
        (app, files(spread, "a empty"), r"b\.db\), but no configured URL"),
        (plain, files(spread, "a"), "no configured URL"),
        (app, files(spread, "a b copy"), "the same database"),
        (app, files(spread, "a b used"), "has entries of the map 'orders'"),
        (app, files(spread, "a b", main="other"), "another cluster"),
        (app, files(spread, "a b", "costumers"), "did you mean customers"),
        (app, files(spread, "a b", "orders"), "belongs to the split 'customers'"),
        (renamed, files(spread, "a b", "clients"), "belongs to the split 'customers'"),
        (shop(":")[0], files(spread, "a b"), "placed by until='/'"),
        (shop(per_tenant=True)[0], files(spread, "a b"), "per_tenant"),
        (joined, files(spread, "a b"), "'notes' has entries"),
    ):
        with pytest.raises(InvalidConfiguration, match=message):
            await connect(program, config=config).__aenter__()
    for program, mapping in ((app, orders), (plain, unsplit)):
        async with connect(program, config=files(spread, "a b")):
            assert await content(mapping) == DATA


@pytest.mark.parametrize("restored", ["main", "b"])
async def test_a_backup_from_before_a_move_is_an_error_and_no_empty_map(spread: Path, restored: str) -> None:
    app, orders = shop()
    shutil.copy(spread / f"{restored}.db", spread / "backup")
    async with connect(app, config=files(spread, "a b")) as here:
        await move(here.runtime, f"sqlite:///{spread}/a.db")
    shutil.copy(spread / "backup", spread / f"{restored}.db")
    async with connect(app, config=files(spread, "a b")) as here:
        with pytest.raises(CorruptData, match="restored"):
            await content(orders)
        read = await asyncio.gather(*map(orders.get, DATA), return_exceptions=True)
        assert set(map(type, read)) == {int, CorruptData}
        assert "split_database" in {each.check for each in (await doctor(here.runtime)).findings}
        for _ in range(2):  # A mover must not delete the only copy, at the first attempt or later.
            with pytest.raises(CorruptData):
                await move(here.runtime, f"sqlite:///{spread}/{'a' if restored == 'main' else 'b'}.db")


async def test_an_export_has_all_databases_and_allows_another_until(spread: Path) -> None:
    app, orders = shop()
    async with connect(app, config=files(spread, "a b")):
        highest = max(await fill(orders))
    async with open_data("shop", files(spread, "a b"), source=True) as data:
        assert (await export_data(data, spread / "dump")).entries == len(DATA)
    with pytest.raises(InvalidConfiguration, match="no configured URL"):
        await open_data("shop", files(spread, "a"), source=True).__aenter__()
    (app, orders), config = shop("1"), files(spread, "x y", main="new")
    async with open_data("shop", config) as data:
        await import_data(DataFile(spread / "dump", "shop"), data)
    async with connect(app, config=config) as here:
        assert await move(here.runtime) == [128, 128]
        assert min([item.version async for item in orders.scan()]) > highest
    async with open_data("shop", config, reading=True) as data:
        assert not await compare(DataFile(spread / "dump", "shop"), data)


async def test_idempotent_calls_workflows_and_locks_hold_across_a_move() -> None:
    app, orders = shop()

    @app.transactional
    async def add(txn: Transaction, *keys: str) -> None:
        for key in keys:
            txn.put(orders, key, await txn.get(orders, key, 0) + 1)

    @app.service
    class Till:
        @idempotent
        async def ring(self, *, keys: list[str]) -> None:
            await add(*keys)

    @app.workflow
    async def both(one: str, other: str) -> None:
        await step(add, one)
        await step(add, other)

    async with Cluster(app, nodes=2, store=TWO) as cluster:
        with pytest.raises(SplitApart):
            await app.client(Till).ring(keys=["ada", "bob"])
        async with app.lock("till") as lease:
            await orders.put("fenced", 1, fence=lease)
        for drained in ("memory://a", "memory://b"):
            with idempotency_key("once"):
                await app.client(Till).ring(keys=["ada"])
            await (await both.start("bob", "cy", id="once")).result()
            await move(cluster.nodes[1].runtime, drained)
            with pytest.raises(Fenced):
                await orders.put("fenced", 2, fence=lease)
        assert await content(orders) == {"ada": 1, "bob": 1, "cy": 1, "fenced": 1}


async def test_tenants_encryption_and_watches_survive_a_move() -> None:
    app, orders = shop(per_tenant=True, encrypt=EncryptionKeys("k" * 32))
    async with Cluster(app, nodes=1, store=TWO) as cluster:
        with as_tenant("acme"):
            await fill(orders)
            async with aclosing(orders.watch("c07/")) as changes:
                assert (await anext(changes)).value == 7
                for drained in ("memory://a", "memory://b"):
                    await move(cluster.nodes[0].runtime, drained)
                assert await content(orders) == DATA
                await orders.delete("c07/1")
                while not (change := await anext(changes)).deleted:
                    assert change.value == 7
        with as_tenant("other"):
            assert await content(orders) == {}


async def test_batches_indexes_expiry_and_caches_survive_a_move() -> None:
    app, orders = shop()
    by_number, cache = orders.index("number", lambda n: n, unique=True), orders.cache(max_staleness_s=3600)
    async with Cluster(app, nodes=1, store=TWO) as cluster:
        runtime = cluster.nodes[0].runtime
        with pytest.raises(SplitApart):
            await orders.put_many(DATA, atomic=True)
        await orders.put_many(DATA, atomic=False)
        await orders.put_many({f"brief{n}": 100 + n for n in range(8)}, ttl_s=0.3, atomic=False)
        assert [await cache.get(key) for key in DATA] == list(DATA.values())
        await move(runtime, "memory://a")
        assert await orders.get_many(DATA, atomic=False) == DATA
        with pytest.raises(AlreadyExists):
            await orders.put("another/1", 7)
        await orders.put("c07/1", 70)
        while await cache.get("c07/1") != 70 or (await runtime.ports.store.scan("shop/map/orders/b")).entries:
            await asyncio.sleep(0.05)
        assert [item.key async for item in by_number.range(39)] == ["c39/1", "c07/1"]


@pytest.mark.parametrize("name", ["customers", "hits"])
async def test_a_counter_is_exact_while_it_moves(name: str) -> None:
    app = App("shop")
    hits = app.counter("hits", split=app.split(name, until="/") if name == "customers" else None)

    async def count() -> None:
        for number in range(1, 70):
            await hits.add("ada")
            assert await hits.get("ada") == number
            await asyncio.sleep(0)

    async with Cluster(app, nodes=1, store=f"{name}=memory://a") as cluster:
        await asyncio.gather(count(), move(cluster.nodes[0].runtime, "memory://a", name))


async def test_the_state_of_active_actors_can_move() -> None:
    app = App("shop")

    @app.actor
    class Tally(Actor[int]):
        async def add(self) -> int:
            self.state += 1
            return self.state

    async with Cluster(app, nodes=1, store="Tally=memory://a,memory://b") as cluster:
        actors = [app.client(Tally).for_key(key) for key in "abcdefgh"]
        assert [await each.add() for each in actors] == [1] * 8
        await move(cluster.nodes[0].runtime, "memory://a", "Tally")
        assert [await each.add() for each in actors] == [2] * 8


async def test_rekeying_reaches_all_databases(tmp_path: Path) -> None:
    old, new, config = "o" * 32, "n" * 32, files(tmp_path, "a b")
    app, orders = shop(encrypt=EncryptionKeys(old))
    async with connect(app, config=config):
        await fill(orders)
    async with connect(shop(encrypt=EncryptionKeys(new, old))[0], config=config) as here:
        await rekey(here.runtime)
    app, orders = shop(encrypt=EncryptionKeys(new))
    async with connect(app, config=config):
        assert await content(orders) == DATA


async def test_a_two_phase_commit_has_a_size_limit() -> None:
    app = App("shop")
    blobs, names = app.map("blobs", bytes, split=app.split("customers", until="/")), app.map("names", int)

    @app.transactional
    async def upload(txn: Transaction, count: int) -> None:
        txn.put(names, "ada", count)
        for number in range(count):
            txn.put(blobs, f"ada/{number}", bytes(600_000))

    async with Cluster(app, nodes=1, store=TWO):
        await upload(1)
        with pytest.raises(TooLarge, match="also involves the main database"):
            await upload(2)
        assert await names.get("ada") == 1


async def test_what_cannot_be_split_is_refused_at_the_start() -> None:
    with pytest.raises(Unsupported, match=r"on memory://. needs writes that outlive"):
        await Cluster(shop(durability=Durability.PROCESS_CRASH)[0], store=TWO).__aenter__()
    app, orders = shop()
    app.view(app.topic("sales", int, key=str), into=orders, fold=lambda total, n: total + n, initial=0)
    with pytest.raises(Unsupported, match="its map cannot be split"):
        await Cluster(app).__aenter__()
    with pytest.raises(InvalidConfiguration, match="this app's"):
        App("other").map("m", int, split=app.split("more"))


async def test_ordinary_calls_commit_nothing_to_the_main_database_and_metrics_say_so() -> None:
    app, orders = shop()

    @app.service
    class Till:
        async def ring(self, key: str) -> None:
            await orders.update(key, lambda n: n + 1, default=0)

        @idempotent
        async def ring_once(self, key: str) -> None:
            await self.ring(key)

    async with Cluster(app, nodes=1, store=TWO) as cluster:
        runtime = cluster.nodes[0].runtime

        def metric(name: str) -> list[float]:
            lines = render(runtime.collect())[0].decode().splitlines()
            return [float(each.split()[-1]) for each in lines if each.startswith(f"coterie_split_{name}{{")]

        main = find_split(runtime, "customers").routing.main
        before = await main.commit(Commit())
        await asyncio.gather(*map(app.client(Till).ring, DATA))
        assert await main.commit(Commit()) - before < len(DATA) / 4  # The node has a few commits of its own.
        assert metric("two_phase_commits_total") == [0]
        with idempotency_key("once"):
            await app.client(Till).ring_once("ada")
        assert (metric("two_phase_commits_total"), metric("partitions")) == ([1], [128, 128])
        await drain_database(runtime, "customers", "memory://a")
        assert metric("partitions_to_move") == [128]
        await move(runtime, "memory://a")
        assert (metric("partitions_to_move"), metric("partitions")) == ([0], [256])


async def test_a_caller_needs_the_urls_only_for_the_split_maps(spread: Path) -> None:
    app, orders = shop(None)
    notes = app.map("notes", int)
    async with connect(app, config=files(spread, "")):
        await notes.put("x", 1)
        for use in (orders.get("c00/1"), orders.put("c00/1", 1), content(orders)):
            with pytest.raises(Unavailable, match="--store customers="):
                await use


async def test_a_map_is_usable_again_after_an_abandoned_join() -> None:
    app, orders = shop()
    notes = app.map("notes", int)
    async with Cluster(app, nodes=1, store=TWO) as cluster:
        routing = find_split(cluster.nodes[0].runtime, "customers").routing
        await routing.layout.announce(routing.tags(Sharding("/", {"notes": False})))
        with pytest.raises(Unavailable, match="has joined the split 'customers'"):
            await notes.put("x", 1)
        for _ in range(2):
            await routing.undo_abandoned_joins()
        await cluster.nodes[0].runtime.bindings[Catalog].layout.refresh()
        await notes.put("x", 1)
        assert list(routing.layout.tags) == [orders.name]


def test_a_list_without_a_name_is_refused() -> None:
    with pytest.raises(InvalidConfiguration, match="NAME=URL,URL"):
        NodeConfig(store="postgres://a,postgres://b")
