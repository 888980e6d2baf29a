"""What operators do to running groups: upgrades, replays, dead letters and metrics."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal

import pytest

from coterie import App, Event, Retry, Transaction, Unavailable
from coterie.events.dead_letters import DeadLetter, DeadLetters
from coterie.events.facts import facts_of, with_rates
from coterie.events.rewinding import plan_rewind, rewind
from coterie.ports.context import CURRENT
from coterie.testing import Cluster


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.01)


async def wait_for_letters(letters: DeadLetters) -> list[DeadLetter]:
    while not (found := [each async for each in letters.open()]):
        await asyncio.sleep(0.01)
    return found


@dataclass
class Old:
    kind: Literal["book"]


@dataclass
class New:
    kind: Literal["book", "record"]
    price: int = 0


def version(tp: type, seen: list[Any]) -> App:
    app = App("shop")

    @app.topic("sales", tp, key=lambda _: "all", partitions=1).subscribe(group="books")
    async def handle(sale: Any) -> None:
        seen.append(sale)

    return app


@pytest.mark.parametrize("ending", ["upgrade", "rollback", "mutant: versions look alike"])
async def test_an_old_consumer_loses_no_newer_event(ending: str, caplog: Any, monkeypatch: Any) -> None:
    if ending.startswith("mutant"):
        monkeypatch.setattr("coterie.events.block.fingerprint", lambda _: 0)
    seen: list[Any] = []
    old, new = version(Old, seen), version(New, seen)
    async with Cluster(old, nodes=1, lease_s=60) as cluster:
        await old.topics["sales"].publish(Old("book"))
        await until(lambda: seen)
        cluster.app = new
        old_node, new_node = cluster.nodes[0], await cluster.add()
        token = CURRENT.set(new_node.call)
        await new.topics["sales"].publish_many([New("book", 1), New("record", 2), New("book", 3)])
        CURRENT.reset(token)
        await until(lambda: "waits until the upgrade" in caplog.text or len(seen) > 2)
        if ending == "upgrade":
            await old_node.close()
            await until(lambda: len(seen) > 3 or seen[2:] == [Old("book")])
            assert seen == [Old("book"), Old("book"), New("record", 2), New("book", 3)]
            return
        if ending == "rollback":
            await new_node.close()
        (letter,) = await wait_for_letters(DeadLetters(old_node.runtime, old.topics["sales"]))
        assert new.topics["sales"].decode(letter.stored.record) == New("record", 2)


@pytest.mark.parametrize("broken", [False, True], ids=["as it is", "mutant: the journal is kept"])
async def test_a_running_group_repeats_exactly_the_replayed_events(broken: bool, monkeypatch: Any) -> None:
    monkeypatch.setattr("coterie.events.consumer._TICK_S", 3600)  # Only the journal says what is done.
    if broken:
        monkeypatch.setattr("coterie.events.checkpoints.forget_lost", lambda *a: asyncio.sleep(0, a[2]))
    app = App("shop")
    numbers, seen = app.topic("numbers", int, key=lambda _: "k", partitions=1), app.map("seen", list[int])

    @numbers.subscribe(group="audit")
    async def audit(number: int, txn: Transaction) -> None:
        txn.put(seen, "all", [*await txn.get(seen, "all", []), number])

    async def publish(number: int) -> list[int]:
        await numbers.publish(number, id=str(number))
        while number not in (found := await seen.get("all", [])):
            await asyncio.sleep(0.01)
        return found

    async with Cluster(app, nodes=1, lease_s=60) as cluster:
        for number in range(4):
            await publish(number)
        await rewind(cluster.nodes[0].runtime, audit, await plan_rewind(audit, 0, 2))
        assert await publish(4) == ([0, 1, 2, 3, 4] if broken else [0, 1, 2, 3, 2, 3, 4])
        await cluster.nodes.pop().close()  # Now the cursor says it, and has an outbox number.
        await rewind((await cluster.add()).runtime, audit, await plan_rewind(audit, 0, 4))
        assert (await publish(5))[-3:] == [4, 4, 5]


@pytest.mark.parametrize("id_", ["", "order-7"])
async def test_a_dead_letter_is_replayed_once_with_its_id_and_headers(id_: str) -> None:
    app, seen = App("shop"), list[Event[int]]()
    orders, refunds, failed = (app.topic(name, int, partitions=1) for name in ("orders", "refunds", "failed"))

    async def handle(event: Event[int]) -> None:
        seen.append(event)
        assert len(seen) > 1

    for topic in (orders, refunds):
        topic.subscribe_events(group="mail", retry=Retry(attempts=1), dead_letter=failed)(handle)
    async with Cluster(app, nodes=1, lease_s=60) as cluster:
        runtime = cluster.nodes[0].runtime
        letters = DeadLetters(runtime, orders)
        await orders.publish(7, id=id_, headers={"tenant": "ada"})
        (letter,) = await wait_for_letters(letters)
        assert not [each async for each in DeadLetters(runtime, refunds).open()]
        assert sorted(await asyncio.gather(letters.replay(letter), letters.replay(letter))) == [False, True]
        await until(lambda: len(seen) == 2)
        assert (seen[1].id, seen[1].headers["tenant"]) == (seen[0].id, "ada")
        assert "error" not in seen[1].headers
        await letters.prune()
        assert await runtime.ports.store.get(letter.marker)
        await failed.binding().log.trim(failed.binding().name, 0, 1)
        await letters.prune()
        assert not await runtime.ports.store.get(letter.marker)


async def test_a_stuck_event_shows_in_lag_age_rates_and_metrics() -> None:
    app = App("shop")
    numbers = app.topic("numbers", int, key=str, partitions=1)

    @numbers.subscribe(group="audit")
    async def audit(number: int) -> None:
        if number == 2:
            raise Unavailable("stuck")

    async with Cluster(app, nodes=1, lease_s=60) as cluster:
        node = cluster.nodes[0]
        before = await facts_of(node.runtime, numbers)
        await numbers.publish_many(range(10))
        while await audit.lag() != 1:
            await asyncio.sleep(0.05)
        facts = await with_rates(numbers.binding(), before, await facts_of(node.runtime, numbers), 2)
        assert (facts.published_per_s, facts.groups[0].handled_per_s) == (5, 4.5)
        (partition,) = facts.groups[0].partitions
        assert (partition.offset, partition.end, partition.lag, partition.node) == (2, 10, 1, node.name)

        def samples(unit: str) -> Any:
            return next(each.samples for each in node.collect() if each.name == f"coterie_group_lag_{unit}")

        await until(lambda: samples("events"))
        assert [(each.labels, each.value) for each in samples("events")] == [(("audit", "numbers", "0"), 1)]
        assert samples("seconds")[0].value > 0
