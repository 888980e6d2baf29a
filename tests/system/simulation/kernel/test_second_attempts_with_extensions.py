"""What a second attempt finds if it uses several extensions."""

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace

import pytest
from core.effects.test_second_attempts import as_step, failing_once
from events.simulation.topics.test_second_attempts_at_events import replay_letters
from payload_codecs import Encrypting
from virtual import FaultyCluster, entries, increment, until, virtual

from coterie import App, remember, services
from coterie._core.kernel.settings.config import NodeConfig
from coterie._core.node import Node
from coterie.actors import Actor, actor
from coterie.events import Event, Topic
from coterie.replicated import EventualMap, PNCounter
from coterie.services import idempotency_key, idempotent, service
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


class Forgetful(Cluster):
    """Keeps replies for a minute."""

    async def _start(self, config: NodeConfig) -> Node:
        return await super()._start(config.with_settings(services.ServiceSettings(replies_s=60)))


@virtual
async def test_a_call_whose_key_has_expired_is_not_sent_again() -> None:
    app, bugs = App("bank"), [KeyError("a bug")]
    paid, topic = app.map("paid", int), Topic(app, "orders", int)

    @service(app)
    class Bank:
        @idempotent
        async def pay(self, cents: int) -> None:
            await increment(paid, "ann", cents)
            if bugs:
                raise bugs[0]

    @topic.subscribe(group="billing")
    async def bill(cents: int) -> None:
        with idempotency_key("order-1"):
            await services.client(app, Bank).pay(cents)

    async with Forgetful(app, nodes=1) as cluster:
        await topic.publish(10)
        await asyncio.sleep(300)
        bugs.clear()
        (error,) = await replay_letters(cluster, topic)
        assert "has expired" in error
        assert await paid.get("ann") == 10


@virtual
async def test_the_journal_of_an_encrypted_event_is_encrypted() -> None:
    app = App("cards", payload_codec=Encrypting())
    seen, topic = app.map("seen", int), Topic(app, "orders", int)

    @service(app)
    class Vault:
        async def card(self) -> str:
            return "4111-secret"

        async def cards(self) -> AsyncIterator[str]:
            yield "4111-secret"

    @topic.subscribe(group="billing")
    async def bill(_cents: int) -> None:
        await services.client(app, Vault).card()
        assert [card async for card in services.client(app, Vault).cards()]
        await increment(seen, "cards")
        await asyncio.sleep(10)

    async with FaultyCluster(app) as cluster:
        await topic.publish(10)
        await until(lambda: seen.get("cards"))
        stored = b"".join(each.value for each in await entries(cluster.store, app))
    assert b"effect" in stored, "a page is stored"
    assert b"4111-secret" not in stored


@pytest.mark.parametrize("how", ["actor", "actor that calls", "eventual"])
@virtual
async def test_an_idempotent_write_makes_earlier_reads_final(how: str) -> None:
    app, fail = App("bonus"), failing_once()
    numbers, seen = app.map("numbers", int), EventualMap(app, "seen", PNCounter)

    @service(app)
    class Marks:
        async def mark(self) -> None:
            await numbers.put("marked", 1)

    @actor(app, repeatable=True)
    class Marker(Actor[int]):
        async def mark(self) -> None:
            await (numbers.put("marked", 1) if how == "actor" else services.client(app, Marks).mark())

    async def code() -> None:
        if not await numbers.get("marked") and not (await seen.get("ann")).value:
            if how == "eventual":
                await seen.update("ann", lambda count: count.add(1), once=False)
            else:
                await services.client(app, Marker).for_key("ann").mark()
            fail()
            await numbers.put("bonus", 10)

    work = as_step(app, code)
    async with Cluster(app, nodes=1):
        await work()
        assert await numbers.get("bonus") == 10


@virtual
async def test_remember_may_use_the_event_the_service_a_lease_and_a_client_that_logs_in() -> None:
    app, fail, fail_too = App("shop"), failing_once(), failing_once()
    done, topic = app.map("done", int), Topic(app, "orders", int)

    @service(app)
    class Bank:
        served = 0

        async def pay(self) -> None:
            self.served += 1
            await remember("served", lambda: self.served)
            fail()

    @topic.subscribe_events(group="billing")
    async def bill(event: Event[int]) -> None:
        client = SimpleNamespace(token="")
        async with app.lock("orders") as lease:
            await remember("login", lambda: setattr(client, "token", "new"))
            await remember("charge", lambda: f"{event.value} {lease.token} {client.token}")
            await services.client(app, Bank).pay()
            fail_too()
        await done.put("attempts", event.attempt)

    async with Cluster(app, nodes=1):
        await topic.publish(10)
        await asyncio.sleep(10)
        assert await done.get("attempts") == 3
