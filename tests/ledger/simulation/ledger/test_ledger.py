"""Each event is in the tree once and has a receipt, and each change of the stored ledger shows."""

import asyncio
import random
from contextlib import nullcontext, suppress
from functools import partial
from hashlib import sha256
from operator import attrgetter
from pathlib import Path
from typing import Any

import msgspec
import pytest
from ledger_kit import ORIGIN, Cluster, Sale, Shop, root_of, shop, witnessing
from msgspec.structs import replace
from payload_codecs import Encrypting
from seeds import nightly
from virtual import deploy, entries, simulate, until, virtual

from coterie import App, Principal, Transaction, acting_as, step
from coterie._core.ports.log import Record as LogRecord
from coterie._core.ports.store import Commit, Put
from coterie._ops.doctor.doctor import doctor
from coterie.access import Role
from coterie.errors import (
    CorruptData,
    CoterieError,
    InvalidArgument,
    InvalidConfiguration,
    NotFound,
    PermissionDenied,
    Unavailable,
)
from coterie.events import Event, Topic
from coterie.events.formats.base import CloudEvents, Json
from coterie.events.ops.facts import facts_of
from coterie.ledger import Ledger, verify_receipt
from coterie.ledger.receipts import Proof
from coterie.ledger.records import id_key

pytestmark = pytest.mark.ci

by_id = attrgetter("id")


async def sell(it: Shop, first: int, end: int) -> None:
    await it.sales.publish_many(Sale(str(number)) for number in range(first, end))
    await it.ledger.prove(str(end - 1))


async def values(it: Shop) -> list[Sale | None]:
    return [each.value async for each in it.ledger.entries()]


async def findings(cluster: Cluster) -> list[str]:
    return [each.check for each in (await doctor(cluster.nodes[0].runtime)).findings]


async def sell_under_faults(folder: Path, seed: int) -> None:
    chance = random.Random(seed)
    async with witnessing() as witnesses:
        it = shop(folder, witnesses, id=by_id)
        async with Cluster(it.app, nodes=3) as cluster:
            faults = [("lost", 0.0), ("late", 1.5), ("frozen", 3.0), ("killed", 0.0), *[None] * 12]
            cluster.fault = lambda write: chance.choice(faults) if "sales.tree" in write else None
            for number in range(60):
                chance.choice(witnesses).mood = chance.choice(["honest", "honest", "honest", "hangs"])
                sales = [Sale(f"{number}-{each}") for each in range(5)]
                while await asyncio.gather(it.sales.publish_many(sales), return_exceptions=True) != [None]:
                    await asyncio.sleep(0.1)
                await asyncio.sleep(chance.random())
            cluster.fault = lambda _: None
            for each in witnesses:
                each.mood = "honest"
            await asyncio.sleep(5)
            await it.ledger.prove("59-4", wait_s=120)
            sold = [Sale(f"{number}-{each}") for number in range(60) for each in range(5)]
            assert await values(it) == sold
            tree = []
            for position, sale in enumerate(sold):
                receipt = await it.ledger.prove(sale.id)
                assert verify_receipt(receipt, it.policy)[:2] == (position, sale.id)
                assert msgspec.msgpack.decode(receipt.data, type=Sale) == sale
                tree.append(sha256(sha256(Proof.parse(receipt.proof).extra).digest() + receipt.data).digest())
            assert await it.ledger.verify() == len(sold)
    for _, size, root in set().union(*(each.shown for each in witnesses)):
        assert root == root_of(tree[:size]), "two trees of one size were signed"


@pytest.mark.nightly
@pytest.mark.parametrize("seed", [0, 1, *map(nightly, range(2, 5))])
def test_each_event_is_in_one_tree_once_under_faults(seed: int, tmp_path: Path) -> None:
    simulate(partial(sell_under_faults, tmp_path, seed), seed)


@virtual
async def test_a_transaction_appends_and_a_step_erases(tmp_path: Path) -> None:
    it, attempts = shop(tmp_path, id=by_id, codec=Encrypting()), []

    @it.app.transactional
    async def sell_two(txn: Transaction) -> None:
        txn.add(it.sales.event(Sale("a", note="Ada Lovelace")))
        txn.add(it.sales.event(Sale("b", note="Bob Hope")))

    async def erase() -> None:
        await it.ledger.erase("a", reason="request 17")
        attempts.append(await it.ledger.prove(1))
        if len(attempts) == 1:
            raise RuntimeError("once more")

    @it.app.workflow
    async def forget() -> None:
        await step(erase, key="only")

    async with Cluster(it.app) as cluster:
        await sell_two()
        receipt = await it.ledger.prove("a")
        assert not any(b"Lovelace" in each.value for each in await entries(cluster.store, it.app))
        await forget()
        assert await values(it) == [None, Sale("b", note="Bob Hope")]
        assert await it.ledger.verify(verify_receipt(receipt, it.policy).checkpoint) == 3
        await it.ledger.erase(2, reason="the reason cannot be erased")
        assert await it.ledger.verify() == 3
        for missing in ("a", 2, "c"):
            with pytest.raises(NotFound):
                await it.ledger.prove(missing, wait_s=3)


@virtual
async def test_an_id_that_returns_overwrites_nothing_and_is_erased_everywhere(tmp_path: Path) -> None:
    it = shop(tmp_path, id=by_id)
    async with Cluster(it.app, nodes=1):
        await it.sales.publish_many([Sale("a"), Sale("a"), Sale("a", 2), Sale("b")])
        await it.ledger.prove("b")
        await it.sales.publish_many([Sale("a"), Sale("a", 3), Sale("c")])
        await it.ledger.prove("c")
        assert await values(it) == [Sale("a"), Sale("a", 2), Sale("b"), Sale("a", 3), Sale("c")]
        assert verify_receipt(await it.ledger.prove("a"), it.policy).position == 0
        await it.ledger.erase("a", reason="asked")
        assert await values(it) == [None, None, Sale("b"), None, Sale("c")]
        assert await it.ledger.verify() == 8


@virtual
async def test_no_event_is_left_out_or_encoded_again(tmp_path: Path) -> None:
    it = shop(tmp_path, id=lambda sale: sale.id if sale.cents else 1 / 0)
    newer = msgspec.msgpack.encode({"id": "newer", "cents": 1, "tip": 5})
    async with Cluster(it.app, nodes=1):
        await it.sales._binding().publish(LogRecord(b"\xc1 no sale"))
        await it.sales._binding().publish(LogRecord(newer))
        await it.sales.publish_many(
            [Sale("raises", 0), *(Sale(str(n), note="x" * 200_000) for n in range(7))]
        )
        with pytest.raises(InvalidArgument, match="the limit is 240000"):
            await it.sales.publish(Sale("huge", note="x" * 240_000))
        assert verify_receipt(await it.ledger.prove("6"), it.policy).position == 9
        assert (await it.ledger.prove(0)).data == b"\xc1 no sale"
        assert (await it.ledger.prove("newer")).data == newer


@pytest.mark.nightly
@virtual
async def test_retention_waits_for_the_ledger(tmp_path: Path) -> None:
    it = shop(tmp_path, topic={"retention_s": 5})
    async with Cluster(it.app) as cluster:
        cluster.fault = lambda write: ("late", 1e6) if "sales.records" in write else None
        await it.sales.publish(Sale("a"), id="a")
        await asyncio.sleep(400)
        cluster.fault = lambda _: None
        await cluster.replace()
        await asyncio.sleep(10)
        assert await values(it) == [Sale("a")]
        assert verify_receipt(await it.ledger.prove("a"), it.policy).id == "a"


async def tamper(it: Shop, attack: str) -> None:
    storage = it.ledger._storage
    last, records = await storage.page_at(7)
    if attack in {"edit", "rename", "remove"}:
        changes = {"edit": {"data": b"less"}, "rename": {"extra": records[7].extra + b"0"}}.get(attack)
        records[7:8] = [replace(records[7], **changes)] if changes else []
        await storage.pages.put(f"{last:016}", records)
    elif attack == "shadow":
        await storage.pages.put(f"{last:016}"[:-1].zfill(17), records)
    elif attack in {"hide", "redirect"}:
        await (storage.ids.delete(id_key("7")) if attack == "hide" else storage.ids.put(id_key("7"), 8))
    elif attack == "cut":
        seal = replace(await storage.seal(ORIGIN), published="")
        await storage.parts.put(storage.seal_key(ORIGIN), msgspec.msgpack.encode(seal))
        await storage.parts.put("head", msgspec.msgpack.encode([299, 299, 0.0]))
    else:
        await storage.parts.put(attack, bytes(32) + (await storage.parts.get(attack))[32:])


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("attack", "complaint"),
    [
        ("edit", "entry 7, the event '7', was changed"),
        ("rename", "entry 7, the event '70', was changed"),
        ("remove", "entry 7 is missing, but was not erased"),
        ("entries/0", "entry 0, the event '0', was changed"),
        ("tiles/0/0", "entry 0 does not match its hash"),
        ("tiles/1/0", "tiles/1/0 does not match its hash"),
        ("shadow", "among its records"),
        ("hide", "entry 7 is no longer found by its id"),
        ("redirect", "entry 7 is no longer found by its id"),
        ("cut", "it has 299 entries, but a checkpoint has 300"),
    ],
)
@virtual
async def test_each_kind_of_tampering_is_detected_and_named(
    tmp_path: Path, attack: str, complaint: str
) -> None:
    it = shop(tmp_path, id=by_id, verify_s=200)
    async with Cluster(it.app, nodes=1) as cluster:
        await sell(it, 0, 300)
        await tamper(it, attack)
        with pytest.raises(CorruptData, match=complaint):
            await it.ledger.verify()
        with pytest.raises(CorruptData) if attack in {"edit", "rename"} else suppress(CoterieError):
            verify_receipt(await it.ledger.prove("7"), it.policy)
        if attack == "redirect":
            with pytest.raises(CorruptData, match="which has a different id"):
                await it.ledger.erase("7", reason="it must not hit 8")
        await asyncio.sleep(400)
        assert "schedule_failed" in await findings(cluster)


@pytest.mark.nightly
@pytest.mark.parametrize("mood", ["hangs", "floods", "forges", "lies"])
@virtual
async def test_one_bad_witness_delays_nothing_and_two_stop_the_receipts(
    tmp_path: Path, mood: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with witnessing() as witnesses:
        it, witnesses[0].mood = shop(tmp_path, witnesses), mood
        async with Cluster(it.app, nodes=2) as cluster:
            for id_ in "abc":
                await it.sales.publish(Sale(id_), id=id_)
                verify_receipt(await it.ledger.prove(id_, wait_s=2), it.policy)
            witnesses[1].mood = mood
            await it.sales.publish(Sale("d"), id="d")
            with pytest.raises(CorruptData if mood == "lies" else Unavailable):
                await it.ledger.prove("d", wait_s=70)
            assert ("ledger_alarm" if mood == "lies" else "ledger_unsealed") in await findings(cluster)
            witnesses[0].mood = "honest"
            await asyncio.sleep(45)
            verify_receipt(await it.ledger.prove("d", wait_s=0), it.policy)
    assert "password" not in caplog.text


@pytest.mark.parametrize("noticed_by", ["witnesses", "the node"])
@virtual
async def test_a_restore_stops_the_sealing_until_there_is_a_new_origin(
    tmp_path: Path, noticed_by: str
) -> None:
    async def has_alarm() -> str:
        return (await it.ledger.status()).alarm

    async with witnessing() as all_witnesses:
        witnesses = all_witnesses if noticed_by == "witnesses" else []
        it = shop(tmp_path, witnesses, id=by_id)
        async with Cluster(it.app) as cluster:
            await sell(it, 0, 5)
            backup = {e.key: e.value for e in await entries(cluster.store, it.app) if "/map/" in e.key}
            await sell(it, 5, 10)
            kept = await it.ledger.checkpoint()
            if witnesses:
                await cluster.stop(0)
            later = {each.key for each in await entries(cluster.store, it.app) if "/map/" in each.key}
            await cluster.store.commit(
                Commit(tuple(map(Put, backup, backup.values(), strict=True)), (*later - {*backup},))
            )
            if witnesses:
                await cluster.add()
            await it.sales.publish_many(Sale(f"other {number}") for number in range(5))
            await until(has_alarm)
            await deploy(cluster, shop(tmp_path, witnesses, id=by_id).app)
            await asyncio.sleep(100)
            assert "ledger_alarm" in await findings(cluster)
            assert len({root for each in witnesses for _, size, root in each.shown if size == 10}) <= 1
            it = shop(tmp_path / "new", witnesses, id=by_id, origin=f"{ORIGIN}-2")
            await deploy(cluster, it.app)
            assert verify_receipt(await it.ledger.prove("other 4"), it.policy).position == 9
            assert verify_receipt(await it.ledger.prove("0"), it.policy).position == 0
            assert kept.size == await it.ledger.verify() == 10


@virtual
async def test_a_forged_tile_is_not_signed(tmp_path: Path) -> None:
    """The tile below still gives the old root, and the one above is of another history."""
    it = shop(tmp_path, id=by_id)
    async with Cluster(it.app):
        await sell(it, 0, 255)
        parts, honest = it.ledger._storage.parts, await it.ledger._storage.parts.get("tiles/0/0")
        await parts.put_many({"tiles/0/0": honest + bytes(32), "tiles/1/0": b"x" * 32})
        await parts.put("head", msgspec.msgpack.encode([256, 255, 0.0]))
        await asyncio.sleep(5)
        signed = await it.ledger.checkpoint()
        assert signed.size == 256
        assert signed.root != b"x" * 32


@virtual
async def test_added_and_recovered_witnesses_are_asked_to_cosign(tmp_path: Path) -> None:
    async with witnessing() as witnesses:
        it = shop(tmp_path, id=by_id)
        async with Cluster(it.app) as cluster:
            await sell(it, 0, 3)
            it, witnesses[0].mood, witnesses[1].mood = shop(tmp_path, witnesses, id=by_id), "hangs", "lies"
            await deploy(cluster, it.app)
            await asyncio.sleep(5)
            witnesses[1].mood = "honest"
            await asyncio.sleep(60)
            verify_receipt(await it.ledger.prove("2"), it.policy)


@virtual
async def test_readers_cannot_erase_and_publishers_cannot_read(tmp_path: Path) -> None:
    clerk, auditor = Role("clerk"), Role("auditor")
    it = shop(tmp_path, topic={"publish": clerk, "subscribe": auditor})
    async with Cluster(it.app):
        with acting_as(Principal("user", "ann", roles=("clerk", "auditor"))):
            await it.sales.publish(Sale("tea"), id="a")
            assert b"tea" in (await it.ledger.prove("a")).data
        with acting_as(Principal("user", "bob", roles=("auditor",))), pytest.raises(PermissionDenied):
            await it.ledger.erase(0, reason="mine")
        with acting_as(Principal("user", "cy", roles=("clerk",))), pytest.raises(PermissionDenied):
            await it.ledger.prove(0)


@virtual
async def test_an_event_keeps_its_id_while_its_format_cannot_read_it(tmp_path: Path) -> None:
    registry_is_up = asyncio.Event()

    class Registered(Json):
        def decode(self, *arguments: Any) -> Any:
            if not registry_is_up.is_set():
                raise Unavailable("the registry is away")
            return super().decode(*arguments)

    it = shop(tmp_path, topic={"format": Registered()}, id=by_id)
    async with Cluster(it.app, nodes=1):
        await it.sales.publish(Sale("a"))
        await asyncio.sleep(5)
        registry_is_up.set()
        assert verify_receipt(await it.ledger.prove("a"), it.policy).position == 0


@virtual
async def test_an_id_that_is_no_unicode_is_refused(tmp_path: Path) -> None:
    it = shop(tmp_path)
    async with Cluster(it.app, nodes=1):
        await it.sales.publish(Sale("a"), id="?")
        for refused in (it.sales.publish(Sale("b"), id="\ud800"), it.ledger.prove("\ud800")):
            with pytest.raises(InvalidArgument, match="not valid Unicode"):
                await refused


def test_cloud_events_get_no_ledger(tmp_path: Path) -> None:
    with pytest.raises(InvalidConfiguration, match="does not store headers"):
        shop(tmp_path, topic={"format": CloudEvents("/shop", "sale")})


@virtual
async def test_a_header_named_id_is_not_the_event_id(tmp_path: Path) -> None:
    it, headers = shop(tmp_path), list[object]()

    @it.app.transactional
    async def sell_again(txn: Transaction) -> None:
        txn.add(it.sales.event(Sale("same"), headers={"id": "a"}))

    @it.sales.subscribe_events(group="reader")
    async def read(event: Event[Sale]) -> None:
        headers.append(event.raw_headers)

    async with Cluster(it.app):
        for _ in range(2):
            await it.sales.publish(Sale("same"), headers={"id": "a"})
        await sell_again()
        await it.ledger.prove(2)
        await it.sales.publish(Sale("named"), id="a")
        assert verify_receipt(await it.ledger.prove("a"), it.policy).position == 3
        assert await values(it) == [*[Sale("same")] * 3, Sale("named")]
        await until(lambda: len(headers) == 4)
        assert headers == [(("id", b"a"),)] * 4


def wider_shop() -> tuple[App, Topic[Sale]]:
    app = App("shop")
    return app, Topic(app, "sales", Sale, key=by_id, partitions=8)


@virtual
async def test_a_topic_that_once_had_several_partitions_gets_no_ledger(tmp_path: Path) -> None:
    app, sales = wider_shop()
    async with Cluster(app, nodes=1) as cluster:
        await sales.publish_many(Sale(str(number)) for number in range(64))
        with pytest.raises(InvalidConfiguration, match="several partitions"):
            await deploy(cluster, shop(tmp_path).app)


@pytest.mark.nightly
@virtual
async def test_the_events_of_added_partitions_wait_and_are_not_skipped(tmp_path: Path) -> None:
    it, (app, _) = shop(tmp_path, topic={"key": by_id}, id=by_id), wider_shop()
    async with Cluster(it.app, nodes=1) as cluster:
        cluster.app = app
        await cluster.add()
        await asyncio.sleep(60)
        with cluster.on(cluster.nodes[0]):
            await it.sales.publish_many(Sale(str(number)) for number in range(64))
            await asyncio.sleep(60)
            [group] = (await facts_of(cluster.nodes[0].runtime, it.sales)).groups
            assert group.lag > 0
            assert len(await values(it)) + group.lag == 64


def test_two_ledgers_cannot_share_an_origin(tmp_path: Path) -> None:
    app = shop(tmp_path).app
    with pytest.raises(InvalidConfiguration, match="two ledgers"):
        Ledger(app, Topic(app, "other", Sale, partitions=1), origin=ORIGIN, key_env="OTHER")


@virtual
async def test_only_a_kept_checkpoint_reveals_a_new_tree(tmp_path: Path) -> None:
    kept: list[Any] = []
    for expectation in (nullcontext(), pytest.raises(CorruptData, match="do not match a checkpoint")):
        it = shop(tmp_path, id=by_id)
        async with Cluster(it.app, nodes=1):
            await sell(it, 0, 3 + len(kept))
            await it.ledger.verify()
            with expectation:
                await it.ledger.verify(*kept)
            kept.append((await it.ledger.checkpoint()).text)


@pytest.mark.parametrize(
    ("topic", "options", "complaint"),
    [
        ({"partitions": 2}, {}, "partitions=1"),
        ({"at": "kafka://host/sales"}, {}, "external"),
        ({}, {"origin": "my shop"}, "without spaces"),
        ({}, {"key_env": "PRIVATE+KEY+"}, "must be the location of the key"),
        ({}, {"key_env": ""}, "exactly one of key_file and key_env"),
        ({}, {"key_file": "key"}, "exactly one of key_file and key_env"),
        ({}, {"id": "id"}, "must be a function"),
    ],
)
def test_a_wrong_declaration_is_refused(topic: Any, options: Any, complaint: str) -> None:
    app = App("shop")
    sales = Topic(app, "sales", Sale, **{"partitions": 1, **topic})
    with pytest.raises(InvalidConfiguration, match=complaint):
        Ledger(app, sales, **{"origin": ORIGIN, "key_env": "KEY", **options})


@pytest.mark.parametrize(
    ("file", "complaint"),
    [
        ("key", "is for other.example"),
        ("policy", "does not match the ledger's key"),
        ("", "invalid private key"),
    ],
)
async def test_a_node_that_could_never_seal_does_not_start(tmp_path: Path, file: str, complaint: str) -> None:
    it, _ = shop(tmp_path), shop(tmp_path / "other", origin="other.example")
    (tmp_path / (file or "key")).write_text((tmp_path / "other" / file).read_text() if file else "hunter2")
    with pytest.raises(InvalidConfiguration, match=complaint) as caught:
        async with Cluster(it.app, nodes=1):
            pass
    assert "hunter2" not in str(caught.value)
