"""A Kafka as a company runs it: users log in with SCRAM, and may do only what an ACL allows."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from concurrent.futures import Future
from contextlib import asynccontextmanager
from typing import Any

import lab
from confluent_kafka import admin
from confluent_kafka.cimpl import NewTopic
from lab.servers import Cluster

MECHANISM = "SCRAM-SHA-512"
PASSWORD = "correct-horse"

_SETTINGS = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    # The broker calls itself without a login. The listener for clients demands one.
    "super.users": "User:admin;User:ANONYMOUS",
    "sasl.enabled.mechanisms": f"PLAIN,{MECHANISM}",
    "listener.name.client.scram-sha-512.sasl.jaas.config": (
        "org.apache.kafka.common.security.scram.ScramLoginModule required;"
    ),
    "auto.create.topics.enable": "false",
}


class SecuredKafka:
    """Administers the broker. Each change returns once the broker has applied it."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.admin_options = self.options("admin") | {"sasl.mechanism": "PLAIN"}
        self.admin = admin.AdminClient(self.admin_options)

    def options(self, user: str) -> dict[str, Any]:
        """Return the settings with which a client of confluent-kafka logs in."""
        return {
            "bootstrap.servers": str(self.cluster.addresses[0]),
            "security.protocol": "SASL_PLAINTEXT",
            "sasl.mechanism": MECHANISM,
            "sasl.username": user,
            "sasl.password": PASSWORD,
            "log_level": 2,  # A client that outlives the broker would fill the output of later tests.
        }

    def url(self, user: str, topic: str) -> str:
        """Return the URL for `Topic(at=...)`."""
        return f"kafka://{user}:{PASSWORD}@{self.cluster.addresses[0]}/{topic}?mechanism={MECHANISM}"

    async def add_topic(self, topic: str, *, partitions: int = 1) -> None:
        await _result(self.admin.create_topics([NewTopic(topic, partitions)]))
        while topic not in self.admin.list_topics().topics:
            await asyncio.sleep(0.05)

    async def add_user(self, user: str) -> None:
        """Create a user without any rights."""
        hashing = admin.ScramCredentialInfo(admin.ScramMechanism.SCRAM_SHA_512, 4096)
        credential = admin.UserScramCredentialUpsertion(user, hashing, PASSWORD.encode())
        await _result(self.admin.alter_user_scram_credentials([credential]))
        while user not in await _result(self.admin.describe_user_scram_credentials()):
            await asyncio.sleep(0.05)

    async def allow(self, user: str, operation: str, *, topic: str = "", group: str = "") -> None:
        """Grant an operation, such as "Read" or "Write", on either a topic or a group."""
        assert bool(topic) != bool(group), "name either a topic or a group"
        rule = (
            admin.ResourceType.TOPIC if topic else admin.ResourceType.GROUP,
            topic or group,
            admin.ResourcePatternType.LITERAL,
            f"User:{user}",
            "*",
            admin.AclOperation[operation.upper()],
            admin.AclPermissionType.ALLOW,
        )
        await _result(self.admin.create_acls([admin.AclBinding(*rule)]))
        while not await _result(self.admin.describe_acls(admin.AclBindingFilter(*rule))):
            await asyncio.sleep(0.05)

    def denials(self) -> list[str]:
        """Return the lines in which the broker has logged that it denied a request."""
        lines = self.cluster.members[0].log.read_text().splitlines()
        return [line for line in lines if " is Denied " in line]


async def _result(request: Future[Any] | Mapping[Any, Future[Any]]) -> Any:
    """Wait for a request of the admin client that concerns one thing."""
    if isinstance(request, Mapping):
        [request] = request.values()
    return await asyncio.wrap_future(request)


@asynccontextmanager
async def secured_kafka(settings: Mapping[str, str] | None = None) -> AsyncIterator[SecuredKafka]:
    """Start one broker, with further `settings` for its server.properties."""
    merged = {**_SETTINGS, **(settings or {})}
    async with lab.start("kafka", user="admin", password=PASSWORD, settings=merged) as cluster:
        yield SecuredKafka(cluster)
