"""What the second attempt at handling or publishing an event finds."""

import asyncio
from contextlib import aclosing, suppress
from types import MappingProxyType
from typing import Any

import pytest
from core.effects.test_second_attempts import as_step, failing_once
from virtual import FaultyCluster, deploy, entries, virtual

from coterie import App, Retry, Transaction
from coterie._core.storage.commits import erase
from coterie.errors import Unavailable
from coterie.events import Event, Topic, Tumbling, View
from coterie.events.storage.dead_letters import DeadLetters
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


async def replay_letters(cluster: Cluster, topic: Topic[Any]) -> list[str]:
    """Replay all dead letters; return the errors of those that are open ten seconds later."""
    letters = DeadLetters(cluster.nodes[0].runtime, topic)
    for letter in [each async for each in letters.open()]:
        await letters.replay(letter)
    await asyncio.sleep(10)
    return [dict(each.stored.record.headers)["error"] async for each in letters.open()]


@virtual
async def test_a_handler_that_becomes_a_transaction_does_not_repeat_its_effect() -> None:
    old, new = App("bank"), App("bank")
    paid, paid_now = old.map("paid", int), new.map("paid", int)
    topic, topic_now = Topic(old, "orders", int), Topic(new, "orders", int)

    @topic.subscribe(group="billing")
    async def bill(cents: int) -> None:
        await paid.update("ann", lambda before: before + cents, default=0)
        raise Unavailable("not now")

    @topic_now.subscribe(group="billing")
    async def bill_at_once(cents: int, txn: Transaction) -> None:
        txn.put(paid_now, "ann", await txn.get(paid_now, "ann", 0) + cents)

    async with Cluster(old, nodes=1) as cluster:
        await topic.publish(10)
        await asyncio.sleep(3)
        await deploy(cluster, new)
        await asyncio.sleep(30)
        (error,) = await replay_letters(cluster, topic_now)
        assert "now takes a transaction" in error
        assert await paid_now.get("ann") == 10


@virtual
async def test_a_dead_letter_keeps_its_time_offset_and_headers_and_the_result_of_a_run() -> None:
    app, bugs = App("bank"), [KeyError("a bug")]
    notes, topic = app.map("notes", str), Topic(app, "orders", int)

    @app.workflow
    async def charge() -> str:
        return "receipt"

    @topic.subscribe_events(group="billing")
    async def bill(event: Event[int]) -> None:
        await notes.put("event", f"{event.time} {event.offset} {event.headers}")
        receipt = await charge()
        if bugs:
            raise bugs[0]
        await notes.put("receipt", receipt)

    async with FaultyCluster(app) as cluster:
        await topic.publish(10)
        await asyncio.sleep(100)
        runs = [each.key for each in await entries(cluster.store, app) if "/run" in each.key]
        await erase(cluster.store, runs)  # As a week later.
        bugs.clear()
        assert await replay_letters(cluster, topic) == []
        assert await notes.get("receipt") == "receipt"


@virtual
async def test_a_callback_of_a_view_that_exits_does_not_end_its_node() -> None:
    app, exits = App("windows"), [SystemExit()]
    topic, closed = Topic(app, "clicks", str, key=lambda page: page), app.map("closed", int)

    def close(txn: Transaction, key: str, count: int) -> None:
        if exits:
            raise exits.pop()
        txn.put(closed, key, count)

    into = app.map("counts", int)
    View(app, topic, into=into, fold=lambda count, _: count + 1, initial=0, window=Tumbling(10), then=close)
    async with Cluster(app, nodes=1):
        for _ in range(5):
            await topic.publish("home")
            await asyncio.sleep(30)
        assert not exits
        assert [each async for each in closed.scan()]


async def events_of(topic: Topic[Any]) -> list[Event[Any]]:
    found = []
    with suppress(TimeoutError):
        async with asyncio.timeout(5), aclosing(topic.read(start="earliest")) as events:
            async for event in events:
                found.append(event)  # noqa: PERF401 - the timeout ends the loop
    return found


@virtual
async def test_events_that_differ_in_a_header_are_not_taken_for_each_other() -> None:
    app, fail, orders = App("details"), failing_once(), ["ab", "ba"]
    topic = Topic(app, "events", int)

    async def code() -> None:
        for name in orders.pop(0):
            await topic.publish(1, headers=MappingProxyType({"to": name}))
            fail()

    work = as_step(app, code)
    async with Cluster(app, nodes=1):
        await work()
        assert sorted(each.headers["to"] for each in await events_of(topic)) == ["a", "b"]


@pytest.mark.parametrize("how", ["publish", "id", "many", "many, then each"])
@pytest.mark.parametrize("again", ["aabcd", "dcaba", "cad", "daa"])
@virtual
async def test_a_retry_publishes_only_the_events_that_are_new(how: str, again: str) -> None:
    app, fail, rows = App("rows"), failing_once(), ["aabc", again]
    topic = Topic(app, "events", str)

    async def code() -> None:
        unsent = rows.pop(0)
        if how == "many" or (how == "many, then each" and rows):
            await topic.publish_many(unsent)
        else:
            for row in dict.fromkeys(unsent) if how == "publish" else unsent:  # Equal ones would be repeated.
                await topic.publish(row, id=row if how == "id" else "")
        fail()

    work = as_step(app, code)
    async with Cluster(app, nodes=1):
        await work()
        published = "".join(sorted(each.value for each in await events_of(topic)))
        assert published == ("abcd" if how in {"id", "publish"} else "aabcd")


@virtual
async def test_generator_exit_from_a_handler_uses_an_attempt() -> None:
    app, calls = App("exits"), []
    topic = Topic(app, "events", int)

    @topic.subscribe(group="leave", retry=Retry(attempts=2))
    async def leave(number: int) -> None:
        calls.append(number)
        if number == 1:
            raise GeneratorExit

    async with Cluster(app, nodes=1):
        await topic.publish_many([1, 2])
        await asyncio.sleep(600)
    assert sorted(calls) == [1, 1, 2]
