"""`App(payload_codec=...)`: no stored byte shows a payload, and the program works as it does without."""

import asyncio
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from payload_codecs import Encrypting
from sqlalchemy.orm import Session
from virtual import FaultyCluster, deploy, entries, until, virtual

from coterie import App, PayloadCodec, Retry, Transaction, receive, remember, step
from coterie.actors import Actor, actor
from coterie.errors import CorruptData, InvalidConfiguration, Unavailable, Unsupported
from coterie.events import Topic, Tumbling, View
from coterie.events.ops.admin import replay_dead_letters
from coterie.ledger import Ledger
from coterie.replicated import AddWinsSet, CausalMap, EventualMap, LargeMap, Register
from coterie.services import client, idempotency_key, idempotent, service
from coterie.testing import Cluster, run_workflow
from coterie.testing.review.compatibility import compare

pytestmark = pytest.mark.ci

KINDS = """
    argument result signal update answer query step-result large-argument large-result child-argument
    child-result batch-input batch-result schedule open-argument open-step open-signal step-journal
    value expiring-value transaction-value transaction-result transaction-start view-state
    event delayed-event transaction-event dead-letter handler-journal ledger-event
    reply call-journal actor-state actor-reply actor-message actor-journal reminder
    eventual causal eventual-in-step edge sql-start sql-event sql-signal sql-result
""".split()  # noqa: SIM905


def secret(kind: str) -> str:
    assert kind in KINDS
    return f"<plain {kind}>"


class Clinic:
    """An app with every kind of payload. Each `use_...` method leaves some of them in the files."""

    def __init__(self, folder: Path, codec: PayloadCodec | None) -> None:
        self.app = app = App("clinic", payload_codec=codec)
        self.url = f"sqlite:///{folder}/engine.db"
        self.folders = {folder}
        self.stolen = b""
        self.halfway = asyncio.Queue[str]()
        self.notes = app.map("notes", str)
        self.declare_runs()
        self.declare_state(folder)
        self.declare_calls()
        self.declare_tables(folder)

    def steal(self) -> None:
        """Copy all files in another process: closing one in this process would drop the locks of SQLite."""
        files = [str(each) for folder in self.folders for each in folder.rglob("*") if each.is_file()]
        self.stolen += subprocess.run(["cat", *files], capture_output=True, check=False).stdout

    async def hang(self, kind: str) -> None:
        """Put a secret into the journal of the running code, and never end."""
        await remember(kind, lambda: secret(kind))
        self.halfway.put_nowait(kind)
        await asyncio.Event().wait()

    def declare_runs(self) -> None:
        app = self.app
        self.told, self.shown = app.signal("told", str), app.query("shown", str)
        self.asked = app.update("asked", str, answer=str)

        async def give(kind: str, times: int = 1) -> str:
            return secret(kind) * times

        @app.workflow
        async def child(_text: str) -> str:
            return secret("child-result")

        @app.workflow
        async def treat(_text: str) -> str:
            self.shown.set(secret("query"))
            assert await step(give, "step-result", key="only") == secret("step-result")
            assert await step(give, "large-result", 3000, key="only") == secret("large-result") * 3000
            assert await step(child, secret("child-argument")) == secret("child-result")
            assert await receive(self.told) == secret("signal")
            request = await receive(self.asked)
            assert request.value == secret("update")
            await request.answer(secret("answer"))
            return secret("result")

        async def hang() -> None:
            await self.hang("step-journal")

        @app.workflow
        async def stay_open(_text: str) -> None:
            await step(give, "open-step", key="only")
            await step(self.admit, key="only")
            await step(hang, key="only")

        @app.task
        async def examine(_text: str) -> str:
            return secret("batch-result")

        self.treat, self.stay_open, self.examine = treat, stay_open, examine
        self.checkups = app.schedules(child)

    async def use_runs(self) -> None:
        run = await self.treat.start(secret("argument"))
        await run.signal(self.told, secret("signal"))
        assert await run.update(self.asked, secret("update")) == secret("answer")
        assert (await run.result(), await run.query(self.shown)) == (secret("result"), secret("query"))
        await self.examine(secret("large-argument") * 3000)
        batch = await self.examine.map([secret("batch-input")] * 3)
        assert [each async for each in batch.results()] == [secret("batch-result")] * 3
        await self.checkups.add("yearly", secret("schedule"), every_s=1e6)
        assert (await self.checkups.get("yearly")).arguments == {"_text": secret("schedule")}
        waiting = await self.stay_open.options(id="open").start(secret("open-argument"))
        await waiting.signal(self.told, secret("open-signal"))

    def declare_state(self, folder: Path) -> None:
        app = self.app
        self.tags = EventualMap(app, "tags", Register[str])
        self.comments = CausalMap(app, "comments", Register[str])
        self.visits = Topic(app, "visits", str, partitions=1, key=lambda _: "all")
        self.faults = Topic(app, "faults", str, partitions=1)
        self.latest = app.map("latest", str)

        View(app, self.visits, into=self.latest, fold=lambda _old, _new: secret("view-state"), initial="")
        key = folder / "ledger.key"
        command = [sys.executable, "-m", "coterie", "ledger", "key", "clinic.example/bills", str(key)]
        subprocess.run(command, capture_output=True, check=True)
        self.bills = Topic(app, "bills", str, partitions=1)
        self.ledger = Ledger(app, self.bills, origin="clinic.example/bills", key_file=key)

        @self.visits.subscribe(group="hanging", start="earliest")
        async def hang(_event: str) -> None:
            await self.tags.put("in a step", secret("eventual-in-step"))
            await self.hang("handler-journal")

        @self.faults.subscribe(group="failing", start="earliest", retry=Retry(attempts=1))
        async def fail(_event: str) -> None:
            await self.notes.put("an effect", "parks the event")
            raise ValueError

        @app.transactional
        async def admit(txn: Transaction) -> str:
            txn.put(self.notes, "bob", secret("transaction-value"))
            assert await txn.get(self.notes, "bob") == secret("transaction-value")
            txn.add(self.visits.event(secret("transaction-event")))
            txn.start(self.examine, secret("transaction-start"))
            return secret("transaction-result")

        self.admit = admit

    async def use_state(self) -> None:
        await self.notes.put("lovelace", secret("value"))
        await self.notes.put("cid", secret("expiring-value"), ttl_s=3600)
        assert [each.value async for each in self.notes.scan("cid")] == [secret("expiring-value")]
        await self.tags.put("ada", secret("eventual"), durable=True)
        await self.comments.put("ada", secret("causal"), durable=True)
        await self.visits.publish(secret("event"))
        await self.visits.publish(secret("delayed-event"), after_s=3600)
        await self.faults.publish(secret("dead-letter"))
        await self.bills.publish(secret("ledger-event"))
        await until(lambda: self.latest.get("all"))
        assert await self.latest.get("all") == secret("view-state")
        async for letter in self.faults.dead_letters.read(start="earliest"):
            assert letter.value == secret("dead-letter")
            break
        assert secret("ledger-event").encode() in (await self.ledger.prove(0)).data
        assert await self.ledger.verify() == 1

    def declare_calls(self) -> None:
        clinic = self

        @service(self.app)
        class Desk:
            @idempotent
            async def ask(self) -> str:
                return secret("reply")

            @idempotent
            async def hang(self) -> None:
                await clinic.hang("call-journal")

        @actor(self.app)
        class Patient(Actor[str]):
            async def note(self) -> str:
                self.state = secret("actor-state")
                self.remind(self.hang, secret("reminder"), after_s=3600)
                return secret("actor-reply")

            async def hang(self, _text: str) -> None:
                await clinic.hang("actor-journal")

        self.desk, self.patients = client(self.app, Desk), client(self.app, Patient)

    async def use_calls(self) -> list[asyncio.Task[None]]:
        with idempotency_key("ask"):
            assert await self.desk.ask() == await self.desk.ask() == secret("reply")
        assert await self.patients.for_key("ada").note() == secret("actor-reply")
        with idempotency_key("hang"):
            call = asyncio.ensure_future(self.desk.hang())
        return [call, asyncio.ensure_future(self.patients.for_key("bob").hang(secret("actor-message")))]

    def declare_tables(self, folder: Path) -> None:
        self.engine, metadata = sa.create_engine(f"sqlite:///{folder}/team.db"), sa.MetaData()
        self.db = self.app.sqlalchemy(self.engine, metadata)
        metadata.create_all(self.engine)

        @self.db.transaction
        def book(_session: Session) -> str:
            return secret("sql-result")

        @self.app.workflow
        async def invoice(text: str) -> str:
            return text + await receive(self.told) + await step(book)

        self.invoice = invoice

    def fill_outbox(self) -> Any:
        with Session(self.engine) as session, session.begin():
            run = self.db.start(session, self.invoice, secret("sql-start"))
            self.db.signal(session, run, self.told, secret("sql-signal"))
            self.db.add(session, self.visits.event(secret("sql-event")))
        return run


@pytest.mark.nightly
@pytest.mark.parametrize("codec", [None, Encrypting()], ids=["without a codec", "with a codec"])
async def test_the_files_show_each_payload_unless_there_is_a_codec(
    tmp_path: Path, codec: PayloadCodec | None
) -> None:
    clinic = Clinic(tmp_path, codec)
    invoice = clinic.fill_outbox()
    clinic.steal()  # The relay will delete the rows.
    async with Cluster(clinic.app, nodes=1, engine=clinic.url, lease_s=60, edge_maps="tags") as cluster:
        edge = await cluster.add_edge("ward", "tags")
        clinic.folders |= {Path(each.config.data) for each in (edge, *cluster.nodes)}
        with cluster.on(edge):
            await clinic.tags.put("bed", secret("edge"))
        await clinic.use_runs()
        await clinic.use_state()
        calls = await clinic.use_calls()
        assert await invoice.result() == "".join(map(secret, ("sql-start", "sql-signal", "sql-result")))
        assert len({await clinic.halfway.get() for _ in range(4)}) == 4
        clinic.steal()
        for call in calls:
            call.cancel()
        await cluster.kill(0)
    clinic.engine.dispose()
    assert b"lovelace" in clinic.stolen, "keys are not encoded"
    assert [kind for kind in KINDS if secret(kind).encode() in clinic.stolen] == ([] if codec else KINDS)


@virtual
async def test_work_is_replayed_after_a_crash_although_each_encoding_differs() -> None:
    app, attempts = App("shop", payload_codec=Encrypting()), list[object]()
    stock, sold = app.map("stock", int), Topic(app, "sold", str, partitions=1)
    tags = EventualMap(app, "tags", AddWinsSet[str])

    @actor(app)
    class Till(Actor[int]):
        async def ring(self) -> int:
            self.state += 1
            return self.state

    async def sell(item: str) -> int:
        @app.transactional
        async def take(txn: Transaction) -> None:  # A replay knows a closure by its writes.
            txn.put(stock, item, await txn.get(stock, item, 0) + 1)
            txn.add(sold.event(item))

        await stock.put(item, 10)
        await take()
        await stock.update(item, lambda count: count + 1, default=0)
        await tags.update(item, lambda found: found.add("sold"))
        large = await remember("large", lambda: item * 200_000)  # Its page has several parts.
        attempts.append((await stock.get(item), await client(app, Till).for_key(item).ring(), len(large)))
        await stock.put("sold", 1)
        await asyncio.sleep(30)
        return await stock.get(item, 0)

    @app.workflow
    async def order(item: str) -> int:
        return await step(sell, await step(str.lower, item), key="only")

    async with FaultyCluster(app) as cluster:
        await order.options(id="1").start("TEA")
        await until(lambda: stock.get("sold"))
        await cluster.replace()
        assert await order.options(id="1").run("TEA") == 12
    assert attempts == [(12, 1, 600_000)] * 2


@pytest.mark.parametrize("codec", [None, Encrypting()], ids=["without a codec", "with a codec"])
@virtual
async def test_a_parked_batch_and_a_failed_call_of_a_view_are_replayed(codec: PayloadCodec | None) -> None:
    app, handled, is_fixed = App("shop", payload_codec=codec), list[str](), False
    orders, counts = Topic(app, "orders", str, partitions=1, key=lambda _: "all"), app.map("counts", int)

    def handle(*texts: str) -> None:
        if not is_fixed:
            raise ValueError
        handled.extend(texts)

    @orders.subscribe_many(group="shipping", retry=Retry(attempts=1))
    async def ship(batch: Sequence[str]) -> None:
        await counts.put("batches", 1)
        handle(*batch)

    View(
        app,
        orders,
        into=app.map("latest", str),
        fold=lambda _old, new: f"latest {new}",
        initial="",
        window=Tumbling(1),
        then=lambda _txn, _key, value: handle(value),
    )
    async with FaultyCluster(app) as cluster:
        await orders.publish_many(["green tea", "black tea"])
        await asyncio.sleep(600)
        runtime = cluster.nodes[0].runtime
        letters = (await runtime.ports.log.read("shop.orders-dead", 0, 0)).records
        stored = [each.value for each in await entries(cluster.store, app) if "/batch." in each.key]
        assert any(b"green tea" in each for each in stored) is (codec is None)
        assert any(b"latest black tea" in each.record.value for each in letters) is (codec is None)
        is_fixed = True
        await replay_dead_letters(runtime, "orders", all_=True)
        await until(lambda: len(handled) == 3)
    assert sorted(handled) == ["black tea", "green tea", "latest black tea"]


@pytest.mark.parametrize("unreadable", ["event", "value"])
@virtual
async def test_an_event_waits_for_a_missing_key(unreadable: str) -> None:
    codec, handled = Encrypting("o"), list[str]()
    app = App("shop", payload_codec=codec)
    orders, prices = Topic(app, "orders", str, partitions=1), app.map("prices", str)

    @orders.subscribe(group="billing", retry=Retry(attempts=1))
    async def bill(order: str) -> None:
        handled.append(f"{order} for {await prices.get(order)}")

    async with Cluster(app, nodes=1):
        codec.use("n" if unreadable == "value" else "o")
        await prices.put("tea", "3")
        codec.use("n" if unreadable == "event" else "o")
        await orders.publish("tea", after_s=1)
        codec.use("o")
        await asyncio.sleep(60)
        assert handled == []
        codec.use("on")
        await until(lambda: handled)
    assert handled == ["tea for 3"]


@virtual
async def test_a_call_whose_reply_cannot_be_decoded_is_not_repeated() -> None:
    codec, calls = Encrypting("n"), list[int]()
    app = App("shop", payload_codec=codec)

    @service(app)
    class Till:
        @idempotent
        async def charge(self) -> str:
            calls.append(1)
            return "receipt"

    async with Cluster(app, nodes=1):
        with idempotency_key("once"):
            await client(app, Till).charge()
            codec.use("o")
            with pytest.raises(Unavailable, match="cannot decode") as caught:
                await client(app, Till).charge()
            assert caught.value.outcome == "unknown"
            codec.use("on")
            assert (await client(app, Till).charge(), calls) == ("receipt", [1])


class Shop:
    """One version of a program."""

    def __init__(self, codec: PayloadCodec | None) -> None:
        self.app = app = App("shop", payload_codec=codec)
        self.notes, self.orders = app.map("notes", str), Topic(app, "orders", str, partitions=1)
        self.paid = app.signal("paid", str)
        self.handled = list[str]()

        @self.orders.subscribe(group="shipping", retry=Retry(attempts=1))
        async def ship(order: str) -> None:
            self.handled.append(order)

        @app.workflow
        async def checkout(item: str) -> str:
            return await step(str.upper, item) + await receive(self.paid)

        self.checkout = checkout

    async def fill(self) -> None:
        await self.notes.put("ada", "likes tea")
        await self.orders.publish("tea", after_s=30)
        await self.checkout.options(id="1").start("tea")
        await asyncio.sleep(1)


@virtual
async def test_data_stored_before_the_codec_was_added_stays_readable() -> None:
    old, new = Shop(None), Shop(Encrypting())
    async with Cluster(old.app, nodes=1) as cluster:
        await old.fill()
        await deploy(cluster, new.app)
        assert await new.notes.get("ada") == "likes tea"
        await new.checkout.handle("1").signal(new.paid, " is paid")
        assert await new.checkout.options(id="1").run("tea") == "TEA is paid"
        await until(lambda: new.handled == ["tea"])


@virtual
async def test_a_program_without_the_codec_says_so_and_gives_nothing_up() -> None:
    old, without = Shop(Encrypting()), Shop(None)
    async with Cluster(old.app, nodes=1) as cluster:
        await old.fill()
        await deploy(cluster, without.app)
        for read in (without.notes.get("ada"), anext(without.notes.scan())):
            with pytest.raises(CorruptData, match="encoded by a payload codec, but this program has none"):
                await read
        await without.checkout.handle("1").signal(without.paid, " is paid")
        await asyncio.sleep(60)
        await deploy(cluster, old.app)
        assert await old.checkout.handle("1").result() == "TEA is paid"
        await until(lambda: old.handled == ["tea"])


async def test_run_workflow_compares_the_decoded_maps_after_each_crash() -> None:
    app = App("shop", payload_codec=Encrypting())
    stock = app.map("stock", int)

    @app.workflow
    async def restock() -> None:
        await step(stock.put, "tea", 5)

    await run_workflow(app, restock)


def test_check_reports_a_codec_that_is_added_or_removed() -> None:
    plain, encrypted = Shop(None).app, Shop(Encrypting()).app
    (added,), (removed,) = compare(plain, encrypted), compare(encrypted, plain)
    assert (added.verdict, removed.verdict) == ("breaks", "breaks")
    assert "stop all old nodes first" in added.reason
    assert "unreadable" in removed.reason
    assert compare(encrypted, Shop(Encrypting("nk")).app) == []


def test_declarations_that_cannot_work_with_a_codec_are_refused() -> None:
    for mistake in (Encrypting, "a key"):
        with pytest.raises(InvalidConfiguration, match="must have the methods encode and decode"):
            App("shop", payload_codec=mistake)
    app = App("shop", payload_codec=Encrypting())
    with pytest.raises(Unsupported, match="cannot be used in an app with a payload codec"):
        LargeMap(app, "tags", AddWinsSet[str])


def test_an_external_topic_is_not_encoded() -> None:
    clicks = Topic(App("shop", payload_codec=Encrypting()), "clicks", str, at="kafka://broker:9092/clicks")
    assert clicks._outgoing("home").value == b'"home"'


@pytest.mark.nightly
def test_a_django_project_names_its_codec_in_a_setting(tmp_path: Path) -> None:
    program = """
from django.conf import settings
class Reversing:
    encode = decode = staticmethod(lambda data: data[::-1])
codec = Reversing()
settings.configure(COTERIE_PAYLOAD_CODEC="__main__.codec")
from coterie.django import app
assert b"selsaem" in app.map("notes", str)._encode("measles")
"""
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)
