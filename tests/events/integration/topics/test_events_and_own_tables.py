"""Events that a transaction on own tables publishes, and handlers that are such transactions."""

# ruff: noqa: F811 - the tests ask for the imported fixture by its name

import asyncio
from typing import Any

import pytest
from core.sql.conftest import mysql, urls  # noqa: F401
from core.sql.own_shop import QUICK, Shop, sell
from core.sql.test_outbox import Urls
from core.sql.test_sql_steps import lose_answers
from safeguards import fails_without

from coterie import Principal, acting_as
from coterie._core.concurrency.background import cancel_and_wait
from coterie._core.sql import relay
from coterie._core.sql.block import TablesBlock
from coterie.access import Role, grant
from coterie.errors import InvalidArgument, Outcome, PermissionDenied, Unavailable
from coterie.events import Avro, Topic

pytestmark = pytest.mark.ci


class Events(Shop):
    def __init__(self, urls: Urls) -> None:
        super().__init__(urls)
        self.seen: list[str] = []
        self.events = Topic(self.app, "events", str, key=lambda event: event[0])

        @self.events.subscribe(group="all")
        async def handle(event: str) -> None:
            self.seen.append(event)


async def test_only_an_event_that_commits_is_published(urls: Urls) -> None:
    shop = Events(urls)
    async with shop.running(2) as cluster, shop.session() as call:
        await call("add", shop.events.event("rolled back"))
        await call("rollback")
        await call("add", shop.events.event("event"))
        await call("commit")
        await cluster.run_until_idle()
    assert shop.seen == ["event"]
    assert shop.sql("SELECT id FROM coterie_outbox") == []


async def test_a_bad_event_is_refused_before_any_sql(urls: Urls) -> None:
    shop = Events(urls)
    async with shop.running(), shop.session() as call:
        with pytest.raises(InvalidArgument, match="Expected `str`"):
            await call("add", shop.events.event(7))
        await call("commit")
    assert shop.seen == []


@pytest.mark.nightly
async def test_an_event_that_its_format_would_change_is_refused_before_the_commit(urls: Urls) -> None:
    shop = Events(urls)
    weights = Topic(shop.app, "weights", float, format=Avro("http://registry.invalid", schema='"float"'))
    async with shop.running(), shop.session() as call:
        with pytest.raises(InvalidArgument, match="would be read back"):
            await call("add", weights.event(0.1))


@pytest.mark.nightly
async def test_a_committed_event_that_its_format_changes_blocks_nothing(
    urls: Urls, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    shop = Events(urls)
    weights = Topic(shop.app, "weights", float, format=Avro("http://registry.invalid", schema='"float"'))
    monkeypatch.setattr(Topic, "_check_format", lambda *_: None)  # As in a process of an older release.
    async with shop.running() as cluster, shop.session() as call:
        await call("add", weights.event(0.1))
        await call("commit")
        await cluster.run_until_idle()
        assert await cluster.published(weights) == [pytest.approx(0.1)]
    assert "the format changes `float`" in caplog.text


async def test_a_handler_commits_once_although_answers_are_lost(
    urls: Urls, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = Shop(urls)
    sold = Topic(shop.app, "sold", str)
    sold.subscribe(group="all", retry=QUICK)(shop.transaction(sell))
    lose_answers(monkeypatch, shop)
    async with shop.running() as cluster:
        await sold.publish("event")
        await cluster.run_until_idle()
    assert shop.sales == ["event"]


async def moves_once(urls: Urls, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two further relays run beside the leader's, and every other batch loses the answer to its commit."""
    shop, commits, commit = Events(urls), [0], relay.Draft.commit
    events = [f"{'ab'[n % 2]}{n:03}" for n in range(60)]

    async def losing(self: Any, *args: Any, **kwargs: Any) -> int:
        version = await commit(self, *args, **kwargs)
        commits[0] += bool(self.outgoing)
        if commits[0] % 2 == 1 and self.outgoing:
            raise Unavailable("the answer was lost", outcome=Outcome.UNKNOWN)
        return version

    async def rival(tables: Any) -> None:
        while True:
            await asyncio.gather(relay.Relay(tables, shop.db._wakers).run(), return_exceptions=True)

    monkeypatch.setattr(relay.Draft, "commit", losing)
    async with shop.running() as cluster, shop.session() as call:
        tables = cluster.nodes[0].runtime.block(TablesBlock).databases[0]
        rivals = [asyncio.create_task(rival(tables)) for _ in range(2)]
        for event in events:
            await call("add", shop.events.event(event))
            await call("commit")
        await cluster.run_until_idle()
        await cancel_and_wait(rivals)
    assert sorted(shop.seen, key=lambda event: event[0]) == sorted(events)


@pytest.mark.nightly
async def test_outbox_rows_are_relayed_once_and_in_order(urls: Urls, monkeypatch: pytest.MonkeyPatch) -> None:
    await moves_once(urls, monkeypatch)


@pytest.mark.parametrize("urls", ["sqlite+pysqlite"], indirect=True)
async def test_without_the_relay_receipt_outbox_rows_are_relayed_twice(
    urls: Urls, monkeypatch: pytest.MonkeyPatch
) -> None:
    with fails_without("receipts of relays"):
        await moves_once(urls, monkeypatch)


async def test_a_forbidden_event_is_refused_before_the_commit(urls: Urls) -> None:
    shop = Events(urls)
    prices = Topic(shop.app, "prices", int, publish=grant(shop.app, Role("clerk"), to=["user:ada"]))
    async with shop.running(), shop.session() as call:
        with acting_as(Principal("user", "bob")), pytest.raises(PermissionDenied):
            await call("add", prices.event(7))
