"""An `Event` is the same value in every attempt. `tests/upgrades` continues a journal of release 0.4."""

from datetime import UTC, datetime

from virtual import virtual

from coterie import App
from coterie.events import Event, Topic
from coterie.testing import Cluster


@virtual
async def test_a_handler_may_pass_its_event_on_in_every_attempt() -> None:
    app = App("shop")
    orders = Topic(app, "orders", str)
    copies = Topic(app, "copies", Event[str])
    seen = app.map("seen", Event[str])
    given: list[Event[str]] = []

    @app.task
    async def ship(event: Event[str]) -> None: ...

    @orders.subscribe_events(group="shipping")
    async def on_order(event: Event[str]) -> None:
        given.append(event)
        if event.attempt > 1:
            await ship.start(event)
            await copies.publish(event)
            await seen.put(event.id, event)
        if event.attempt < 4:
            raise ConnectionError

    async with Cluster(app, nodes=1) as cluster:
        await orders.publish("A1")
        await cluster.run_until_idle()
        (started,) = await cluster.started(ship)
        passed = [started["event"], *await cluster.published(copies), await seen.get(given[0].id)]
    assert [event.attempt for event in given] == [1, 2, 3, 4]
    assert "attempt=4" in repr(given[-1])
    assert [*given, *passed] == [given[0]] * 7


def test_a_test_may_build_an_event_of_a_later_attempt() -> None:
    event = Event(value="A1", key="", id="1", time=datetime.now(UTC), partition=0, offset=0, attempt=3)
    assert event.attempt == 3
