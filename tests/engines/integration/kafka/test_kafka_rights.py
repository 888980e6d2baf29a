"""Logins and missing rights, on a Kafka with ACLs."""

import asyncio
import json
import time
from base64 import urlsafe_b64encode
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from engines.integration.kafka.owner import collect, until
from engines.integration.kafka.secured import MECHANISM, PASSWORD, SecuredKafka, secured_kafka

from coterie import App
from coterie.errors import InvalidConfiguration, PermissionDenied
from coterie.events import Topic
from coterie.testing import Cluster

pytestmark = [pytest.mark.nightly, pytest.mark.servers("kafka"), pytest.mark.asyncio(loop_scope="module")]

OAUTH = {
    "sasl.enabled.mechanisms": f"PLAIN,{MECHANISM},OAUTHBEARER",
    "listener.name.client.oauthbearer.sasl.jaas.config": (
        "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required "
        'unsecuredLoginStringClaim_sub="admin";'
    ),
    "connections.max.reauth.ms": "60000",  # Otherwise a connection outlasts its token.
}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def kafka() -> AsyncIterator[SecuredKafka]:
    async with secured_kafka(OAUTH) as running:
        await running.add_topic("orders")
        yield running


async def start(app: App) -> None:
    async with Cluster(app, nodes=1, lease_s=60, brokers=True):
        pass


async def test_each_missing_right_is_refused_by_name(kafka: SecuredKafka) -> None:
    app = App("billing")
    orders = Topic(app, "orders", int, at=kafka.url("bob", "orders"))
    collect(orders, "billing")
    await kafka.add_user("bob")
    with pytest.raises(PermissionDenied, match=r"topic 'orders'.*Read permission"):
        await start(app)
    await kafka.allow("bob", "Describe", topic="orders")
    with pytest.raises(PermissionDenied, match="Read permission on the topic 'orders'"):
        await start(app)
    await kafka.allow("bob", "Read", topic="orders")
    with pytest.raises(PermissionDenied, match="Read permission on the group 'billing'"):
        await start(app)
    await kafka.allow("bob", "Describe", group="billing")
    async with Cluster(app, nodes=1, lease_s=60, brokers=True) as nodes:
        runtime = nodes.nodes[0].runtime
        await until(lambda: "Read permission on the group" in str(runtime.failure))
    await kafka.allow("bob", "Read", group="billing")
    async with Cluster(app, nodes=1, lease_s=60, brokers=True):
        with pytest.raises(PermissionDenied, match="Write permission on the topic 'orders'"):
            await orders.publish(1, id="through the outbox")


async def test_a_wrong_password_and_an_unknown_setting_are_refused(kafka: SecuredKafka) -> None:
    url = kafka.url("eve", "orders").replace(PASSWORD, "wrong")
    app = App("billing")
    collect(Topic(app, "orders", int, at=url))
    with pytest.raises(PermissionDenied, match="Authentication failed"):
        await start(app)
    app = App("billing")
    Topic(app, "orders", int, at=url, settings={"compresion.type": "zstd"})
    with pytest.raises(InvalidConfiguration, match=r"compresion\.type"):
        await start(app)


async def test_oauth_tokens_are_fetched_and_renewed(kafka: SecuredKafka) -> None:
    expiries: list[float] = []

    def token(_config: str) -> tuple[str, float]:
        expiries.append(time.time() + 5)
        parts = {"alg": "none"}, {"sub": "admin", "exp": expiries[-1]}
        encoded = [urlsafe_b64encode(json.dumps(each).encode()).decode().rstrip("=") for each in parts]
        return ".".join([*encoded, ""]), expiries[-1]

    app = App("billing")
    settings = {"sasl.mechanism": "OAUTHBEARER", "oauth_cb": token}
    orders = Topic(app, "orders", int, at=f"kafka://{kafka.cluster.addresses[0]}/orders", settings=settings)
    events = collect(orders)
    async with Cluster(app, nodes=1, lease_s=60, brokers=True):
        await orders.publish(1)
        await until(lambda: events)
        await asyncio.sleep(max(expiries) - time.time())
        await orders.publish(2)
        await until(lambda: len(events) == 2)
