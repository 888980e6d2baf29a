"""Starts and signals happen once if their transaction commits, and only then."""

import asyncio
import time
from collections import Counter
from pathlib import Path

import pytest
import servers
import sqlalchemy as sa
from core.runs.real_nodes import eventually, running
from core.sql.own_shop import Shop
from payload_codecs import Encrypting
from sqlalchemy.orm import Session
from virtual import until

from coterie import receive, step
from coterie._core.cluster.node_requests import TIMEOUT_S
from coterie._core.ports.store import Commit
from coterie._core.sql import block, relay
from coterie._core.sql.block import TablesBlock
from coterie._core.system import SystemClock
from coterie._ops.doctor.diagnosis import Finding
from coterie._ops.doctor.doctor import doctor
from coterie.errors import InvalidArgument, NotFound, TooLarge

Urls = tuple[sa.URL, sa.URL]


class Orders(Shop):
    def __init__(self, urls: Urls) -> None:
        super().__init__(urls)
        self.seen: list[str] = []
        self.paid = paid = self.app.signal("paid", str)

        @self.app.task
        def note(what: str) -> str:
            self.seen.append(what)
            return what

        @self.app.workflow
        async def order() -> str:
            return await receive(paid) + await receive(paid)

        self.note, self.order = note, order


@pytest.mark.ci
async def test_outbox_rows_take_effect_only_if_their_transaction_commits(urls: Urls) -> None:
    shop = Orders(urls)
    async with shop.running(2) as cluster, shop.session() as call:
        lost = await call("start", shop.note, "rolled back")
        await call("rollback")
        kept, run = await call("start", shop.note, "kept"), await call("start", shop.order.options(id="7"))
        await call("signal", run, shop.paid, "a")
        await call("signal", run, shop.paid, "b")
        await call("commit")
        assert (await kept.result(), await shop.order.handle("7").result()) == ("kept", "ab")
        with pytest.raises(NotFound, match="commit"):
            await lost.result()
        await cluster.run_until_idle()
    assert shop.seen == ["kept"]
    assert shop.sql("SELECT id FROM coterie_outbox") == []


async def test_a_row_that_becomes_visible_late_is_not_skipped(urls: Urls) -> None:
    shop = Orders(urls)
    if shop.outside.name == "sqlite":  # It has one writer at a time.
        return
    async with shop.running(), shop.session() as slow, shop.session() as quick:
        first, second = await slow("start", shop.note, "first"), await quick("start", shop.note, "second")
        await quick("commit")
        await second.result()
        await slow("commit")
        await first.result()
    assert shop.seen == ["second", "first"]


async def test_an_open_transaction_does_not_hold_up_the_relay(urls: Urls) -> None:
    shop = Orders(urls)
    if shop.outside.name == "sqlite":
        return
    async with shop.running(), shop.session() as slow, shop.session() as quick:
        for size in (1, 2, 30, 5):
            for number in range(size):
                run = await quick("start", shop.note, str(number))
                await slow("start", shop.note, "never")
            await quick("commit")
            await run.result()
            while shop.sql("SELECT id FROM coterie_outbox"):
                await asyncio.sleep(0.02)


async def test_the_doctor_reports_a_stalled_outbox_and_a_bad_row(urls: Urls) -> None:
    shop = Orders(urls)
    async with shop.session() as call:
        await call("signal", shop.order.handle("茶"), shop.paid, "a")
        await call("commit")
    before = TIMEOUT_S.set(0.2)
    async with shop.app.connect("memory:") as connection:
        found = {each.check: each.summary for each in (await doctor(connection.runtime)).findings}
    TIMEOUT_S.reset(before)
    assert "signal paid to order/" in found["outbox_stalled"]

    async def findings() -> list[Finding]:
        return [each for each in (await doctor(cluster.nodes[0].runtime)).findings if "outbox" in each.check]

    async with shop.running() as cluster:
        await cluster.run_until_idle()
        [stuck] = await findings()
        assert (stuck.check, "NotFound" in stuck.summary) == ("outbox_stuck", True)
        shop.sql(stuck.command)
        assert await findings() == []


async def test_a_metric_has_the_age_of_the_oldest_row(urls: Urls, monkeypatch: pytest.MonkeyPatch) -> None:
    def age_s() -> float:
        (family,) = cluster.nodes[0].runtime.block(TablesBlock).collect()
        return sum(sample.value for sample in family.samples)

    monkeypatch.setattr(block, "_SAMPLE_S", 0.01)
    shop = Orders(urls)
    with monkeypatch.context() as patch:
        patch.setattr(SystemClock, "time", lambda _: time.time() - 3600)
        async with shop.session() as call:
            await call("signal", shop.order.handle("missing"), shop.paid, "a")
            await call("commit")
    async with shop.running() as cluster:
        await until(lambda: 3600 <= age_s() < 7200, every_s=0.01)
        # As release 0.4 writes it. On the loop, this would wait for a relay that cannot commit.
        await asyncio.to_thread(shop.sql, "UPDATE coterie_outbox SET token = 'f00d'")
        await until(lambda: age_s() == 0, every_s=0.01)


async def test_a_bad_row_holds_up_only_its_own_run(urls: Urls, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay, "_RETRY_S", 2)
    shop = Orders(urls)
    async with shop.running() as cluster, shop.session() as call:
        await call("start", shop.note, "before")
        for part in "ab":
            await call("signal", shop.order.handle("late"), shop.paid, part)
        await call("start", shop.note, "after")
        await call("commit")
        await cluster.run_until_idle()
        assert sorted(shop.seen) == ["after", "before"]
        [row] = await cluster.nodes[0].runtime.block(TablesBlock).databases[0].stuck()
        assert (row.subject, row.error[:8]) == ("signal paid to order/late", "NotFound")
        assert await shop.order.options(id="late").run() == "ab"


async def test_a_run_in_the_outbox_has_the_status_due(urls: Urls) -> None:
    shop = Orders(urls)
    async with shop.session() as call:
        run = await call("start", shop.note, "early")
        await call("commit")
    async with shop.app.connect("memory:"):
        assert (await run.status()).status == "queued"
    async with shop.running():
        assert await run.result() == "early"


async def test_a_run_in_the_outbox_can_be_cancelled_while_no_node_runs(urls: Urls, tmp_path: Path) -> None:
    shop, engine = Orders(urls), f"sqlite:///{tmp_path}/engine.db"
    async with shop.session() as call:
        run, large = (
            await call("start", shop.note, "cancelled"),
            await call("start", shop.note, "x" * 100_000),
        )
        await call("commit")
    async with shop.app.connect(engine):
        await run.cancel()
    async with shop.running(engine=engine) as cluster:
        await cluster.run_until_idle()
        assert ((await run.status()).status, await large.result()) == ("cancelled", "x" * 100_000)
    assert (len(shop.seen), shop.sql("SELECT id FROM coterie_outbox")) == (1, [])


@pytest.mark.ci
async def test_rows_that_are_due_for_a_retry_do_not_hold_up_new_ones(
    urls: Urls, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay, "_RETRY_S", 0)
    shop = Orders(urls)
    async with shop.session() as call:
        for number in range(230):
            await call("signal", shop.order.handle(str(number)), shop.paid, "a")
        run = await call("start", shop.note, "unrelated")
        await call("commit")
    async with shop.running():
        assert await run.result() == "unrelated"
        assert len(shop.sql("SELECT id FROM coterie_outbox WHERE error IS NOT NULL")) == 230
        await asyncio.gather(*(shop.order.options(id=str(number)).start() for number in range(230)))
        while shop.sql("SELECT id FROM coterie_outbox"):
            await asyncio.sleep(0.02)


async def test_an_outbox_row_is_encrypted_by_the_payload_codec(urls: Urls) -> None:
    shop = Shop(urls, Encrypting())

    @shop.app.task
    async def echo(secret: str) -> str:
        return secret

    async with shop.app.connect("memory:"), shop.session() as call:
        run = await call("start", echo, "hunter2")
        await call("commit")
    assert b"hunter2" not in bytes(shop.sql("SELECT body FROM coterie_outbox")[0])
    async with shop.running():
        assert await run.result() == "hunter2"


async def test_bad_input_is_refused_before_any_sql(urls: Urls) -> None:
    shop = Orders(urls)
    async with shop.running(), shop.session() as call:
        for arguments, error, message in (
            (("start", shop.note, 7), InvalidArgument, "Expected `str`"),
            (
                ("start", shop.note, shop),
                InvalidArgument,
                "Orders cannot be sent or stored; pass plain values",
            ),
            (("start", shop.note, "x" * 2**26), TooLarge, "the limit is 64"),
            (("start", print), InvalidArgument, "a task or a workflow"),
        ):
            with pytest.raises(error, match=message):
                await call(*arguments)
        await call("commit")
        with pytest.raises(InvalidArgument, match="belongs to sqlite"):
            await (shop.db.start(Session(sa.create_engine("sqlite://")), shop.note, "") or None)
    assert shop.seen == []


@pytest.mark.ci
async def test_the_handle_of_a_unique_start_refers_to_its_own_run(urls: Urls) -> None:
    shop = Orders(urls)
    async with shop.running(1), shop.session() as call:
        for text in "abc":
            run = await call("start", shop.note.options(id="x", unique=True), text)
            await call("commit")
            assert await run.result() == text


@pytest.mark.ci
@pytest.mark.servers
@pytest.mark.parametrize("urls", ["sqlite+pysqlite"], indirect=True)
@pytest.mark.parametrize("engine", ["postgres", "redis"])
async def test_the_relay_moves_two_hundred_rows_in_one_commit(urls: Urls, engine: str) -> None:
    url = servers.postgres_url()
    if engine == "redis":
        url = f"{servers.shared('redis').url}?prefix={servers.fresh_name('relay')}"
    shop = Orders(urls)
    unserved = shop.app.queue("unserved")
    with Session(shop.outside) as session, session.begin():
        shop.db.start_many(session, shop.note.options(queue=unserved), [(str(n),) for n in range(400)])
    async with running(shop.app, url, queues="default") as node:
        await eventually(lambda: not shop.sql("SELECT id FROM coterie_outbox"))
        page = await node.runtime.ports.store.scan("shop/run/note/")
    await shop.dispose()
    assert list(Counter(entry.version for entry in page.entries).values()) == [200, 200]


@pytest.mark.ci
@pytest.mark.servers("postgres")
@pytest.mark.parametrize("urls", ["sqlite+pysqlite"], indirect=True)
async def test_the_relay_signals_many_runs_that_keep_changing(urls: Urls, postgres_url: str) -> None:
    shop = Orders(urls)
    steps = Counter[int]()
    sizes: list[int] = []

    async def work(number: int) -> None:
        steps[number] += 1
        await asyncio.sleep(0.3 + number / 500)

    @shop.app.workflow
    async def busy(number: int) -> None:
        for turn in range(1000):
            await step(work, number, key=str(turn))

    def signal_all() -> None:
        with Session(shop.outside) as session, session.begin():
            for run in runs:
                shop.db.signal(session, run, shop.paid, "")

    async def commit_slowly(commit: Commit) -> int:
        if commit.bulk:  # During a whole batch, some run then changes for certain.
            sizes.append(len(commit.puts))
            await asyncio.sleep(len(commit.puts) / 1000)
        return await commit_now(commit)

    async with running(shop.app, postgres_url) as node:
        store = node.runtime.ports.store
        commit_now, store.commit = store.commit, commit_slowly
        runs = [await busy.start(number) for number in range(200)]
        await until(lambda: len(steps) == 200 and min(steps.values()) > 2)
        await asyncio.to_thread(signal_all)
        await until(lambda: not shop.sql("SELECT id FROM coterie_outbox"), 60)
    await shop.dispose()
    assert sizes[1] < sizes[0], "the same batch would meet a conflict again"
