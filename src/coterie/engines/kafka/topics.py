"""Administers the Log's topics in Kafka: their names, settings, creation, trimming and deletion."""

import asyncio
import re
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping
from concurrent.futures import Future
from contextlib import asynccontextmanager, suppress
from functools import lru_cache
from typing import Any, NamedTuple

from confluent_kafka import KafkaError, KafkaException, TopicCollection, TopicPartition
from confluent_kafka.admin import AclOperation, AdminClient, ConfigResource, NewTopic, ResourceType

from coterie._core.concurrency.background import ignore_error
from coterie._core.concurrency.threads import run_in_own_thread
from coterie.engines.api import PartitionId
from coterie.errors import (
    AlreadyExists,
    InvalidArgument,
    InvalidConfiguration,
    NotFound,
    Outcome,
    Unavailable,
)

from .clients import MAX_BATCH_BYTES
from .config import KafkaConfig
from .errors import GONE, new_client, translated

_MAX_NAME = 249
_REQUEST_TIMEOUT_S = 5.0
_PAUSE_S = 0.02
_MINIMUMS = {"min.insync.replicas", "max.message.bytes"}
"""The topic settings for which an existing topic may have a greater value than the engine asks for."""


@lru_cache(maxsize=1024)
def kafka_name(prefix: str, topic: str) -> str:
    """Return what a topic is called in Kafka, which allows letters, digits, dots, dashes and underscores.

    Any other byte becomes `-x` and two hexadecimal digits. Raises `InvalidArgument` if the name is too long.
    """
    escaped = re.sub(rb"[^A-Za-z0-9._-]|-(?=x)", lambda found: b"-x%02X" % ord(found[0]), topic.encode())
    name = f"{prefix}.{escaped.decode()}"
    if len(name) > _MAX_NAME:
        raise InvalidArgument(
            f"the Kafka name of the topic {topic!r} has {len(name)} characters; the limit is {_MAX_NAME}"
        )
    return name


def log_name(prefix: str, name: str) -> str | None:
    """Return the Log's name for a Kafka topic, or None if it lacks the prefix. Reverses `kafka_name`."""
    if not name.startswith(f"{prefix}."):
        return None
    escaped = name[len(prefix) + 1 :].encode()
    return re.sub(rb"-x([0-9A-F]{2})", lambda found: bytes([int(found[1], 16)]), escaped).decode()


def _is_acceptable(setting: str, value: str, wanted: str) -> bool:
    if setting in _MINIMUMS:
        return int(value) >= int(wanted)
    return value == wanted


def _is_allowed(operation: AclOperation, authorized: list[AclOperation] | None) -> bool:
    """Return whether an operation is among the `authorized` ones, which some brokers do not report."""
    return authorized is None or operation in authorized or AclOperation.ALL in authorized


class TopicMetadata(NamedTuple):
    """A topic's metadata. `partitions` is 0 if the topic does not exist."""

    partitions: int = 0
    replicas: int = 0
    id: str = ""
    """Kafka's topic id, which changes when a topic is deleted and created again."""
    may_read: bool = True
    may_write: bool = True


class TopicAdmin:
    """Creates, describes, trims and deletes topics."""

    def __init__(self, config: KafkaConfig) -> None:
        self._config = config
        self._server = config.server_name
        self._errors: deque[KafkaError] = deque(maxlen=16)
        """Why the latest attempts to connect have failed."""
        self._admin: AdminClient
        self._creating: asyncio.Future[AdminClient] | None = None
        self._refreshing: asyncio.Future[None] | None = None
        self._known_topic = config.prefix
        """A topic that the client may ask about without an entry in the brokers' log of denials."""
        self._settings: dict[str, str] = {}
        self.replicas: int = config.replicas

    async def _connect(self) -> None:
        """Create the client on first use. That takes a thread, because it may wait for an OAuth token."""
        if self._creating is None or (self._creating.done() and self._creating.exception()):
            options = self._config.options({"error_cb": self._errors.append})
            self._creating = run_in_own_thread(new_client, AdminClient, options)
            self._creating.add_done_callback(ignore_error)
        self._admin = await asyncio.shield(self._creating)

    async def request(self, method: Callable[..., Any]) -> Any:
        """Call a method of `AdminClient` that has a single result. Raises as `translated`, or `NotFound`."""
        await self._connect()
        answers = method(self._admin, request_timeout=_REQUEST_TIMEOUT_S)
        return await self._result_of(answers)

    async def open(self) -> None:
        """Count the brokers, and choose the settings for new topics. Raises as `open_engine` does."""
        cluster = await self.request(AdminClient.describe_cluster)
        # Only live brokers are listed. An outage must not lead to topics with fewer replicas.
        single = len(cluster.nodes) == len(self._config.servers) == 1
        self.replicas = self._config.replicas or (1 if single else 3)
        self._settings = {
            "cleanup.policy": "delete",
            "retention.ms": "-1",  # Whoever uses the log trims it.
            "retention.bytes": "-1",
            "min.insync.replicas": str(self.replicas // 2 + 1),
            "unclean.leader.election.enable": "false",
            "message.timestamp.type": "LogAppendTime",
            "max.message.bytes": str(2 * MAX_BATCH_BYTES),
            **({"flush.messages": "1"} if self._config.sync else {}),
        }

    async def create(self, name: str, partitions: int) -> int:
        """Create a topic unless there is one of this name, and return the number of its partitions.

        Raises `InvalidConfiguration` if the topic exists with settings that weaken the guarantees.
        """
        topic = NewTopic(name, partitions, self.replicas, config=self._settings)
        timeout_s = self._config.operation_timeout_s
        try:
            await self._result_of(
                self._admin.create_topics([topic], request_timeout=timeout_s), Outcome.UNKNOWN
            )
        except AlreadyExists:
            found = await self.describe(name)
            await self._check_settings(name, found.replicas)
            return found.partitions
        return (await self.describe(name)).partitions

    async def _settings_of(self, name: str) -> Any:
        async with self._operation_timeout():
            while True:
                resource = ConfigResource(ResourceType.TOPIC, name)
                with suppress(NotFound):  # This broker has not heard of a new topic yet.
                    return await self._result_of(
                        self._admin.describe_configs([resource], request_timeout=_REQUEST_TIMEOUT_S)
                    )
                await asyncio.sleep(_PAUSE_S)

    async def _check_settings(self, name: str, replicas: int) -> None:
        found = await self._settings_of(name)
        wrong = []
        if replicas < self.replicas:
            wrong.append(f"{replicas} replicas, not {self.replicas}")
        for setting, wanted in self._settings.items():
            value = found[setting].value
            if not _is_acceptable(setting, value, wanted):
                wrong.append(f"{setting}={value}, not {wanted}")
        if wrong:
            raise InvalidConfiguration(
                f"the topic {name} in Kafka has {'; '.join(wrong)}",
                hint="change the topic with Kafka's tools, or use another ?prefix=",
            )

    async def describe(self, name: str, timeout_s: float = _REQUEST_TIMEOUT_S) -> TopicMetadata:
        """Return a topic's metadata. `timeout_s` limits the wait for one broker's response."""
        await self._connect()
        self._known_topic = name
        async with self._operation_timeout():
            while True:
                topics = TopicCollection([name])
                with suppress(NotFound):
                    found = await self._result_of(
                        self._admin.describe_topics(
                            topics,
                            request_timeout=timeout_s,
                            include_authorized_operations=self._config.external,
                        )
                    )
                    replicas = min(len(each.replicas) for each in found.partitions)
                    return TopicMetadata(
                        len(found.partitions),
                        replicas,
                        str(found.topic_id),
                        may_read=_is_allowed(AclOperation.READ, found.authorized_operations),
                        may_write=_is_allowed(AclOperation.WRITE, found.authorized_operations),
                    )
                if self._config.external:
                    return TopicMetadata()
                # A broker learns of a new topic a moment after the controller, which decides.
                try:
                    topic = NewTopic(name, 1, self.replicas)
                    await self._result_of(
                        self._admin.create_topics(
                            [topic], validate_only=True, request_timeout=_REQUEST_TIMEOUT_S
                        )
                    )
                except AlreadyExists:
                    await asyncio.sleep(_PAUSE_S)
                else:
                    return TopicMetadata()

    async def list(self) -> dict[str, int]:
        """Return the number of partitions of each topic of the log."""
        try:
            found = await run_in_own_thread(self._admin.list_topics, timeout=_REQUEST_TIMEOUT_S)
        except KafkaException as error:
            raise translated(error.args[0], self._server, Outcome.NOT_APPLIED) from error
        names = {name: log_name(self._config.prefix, name) for name in found.topics}
        return {log: len(found.topics[name].partitions) for name, log in names.items() if log is not None}

    async def trim(self, partition_id: PartitionId, before: int) -> None:
        """Delete the records with offsets below `before`, which is no greater than the end."""
        timeout_s = self._config.operation_timeout_s
        trimming = self._admin.delete_records(
            [TopicPartition(*partition_id, before)], request_timeout=timeout_s
        )
        try:
            await self._result_of(trimming, Outcome.UNKNOWN)
        except NotFound as error:  # The partition has no leader now: its end was read a moment ago.
            raise Unavailable(error.message, outcome=Outcome.NOT_APPLIED) from error

    async def delete(self, name: str) -> None:
        """Delete a topic, if there is one, and return when brokers have forgotten it."""
        timeout_s = self._config.operation_timeout_s
        with suppress(NotFound):
            await self._result_of(
                self._admin.delete_topics([name], request_timeout=timeout_s), Outcome.UNKNOWN
            )
        async with self._operation_timeout():
            while (await self.describe(name)).partitions:  # noqa: ASYNC110 - Kafka sends no notice
                await asyncio.sleep(_PAUSE_S)

    @asynccontextmanager
    async def _operation_timeout(self) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(self._config.operation_timeout_s):
                yield
        except TimeoutError:
            raise Unavailable(
                f"the brokers of Kafka at {self._server} returned inconsistent metadata for a topic"
            ) from None

    async def _result_of(
        self, answers: Future[Any] | Mapping[Any, Future[Any]], outcome: Outcome = Outcome.NOT_APPLIED
    ) -> Any:
        """Await the single result of an admin request. Raises `NotFound` and the errors of `translated`."""
        answer = answers if isinstance(answers, Future) else next(iter(answers.values()))
        try:
            result = await asyncio.wrap_future(answer)
        except KafkaException as error:
            if error.args[0].code() in GONE:
                raise NotFound(error.args[0].str()) from error
            if error.args[0].code() < 0:  # The library's own error: no broker has answered.
                await self._refresh()
            raise translated(self._cause(error.args[0]), self._server, outcome) from error
        self._admin.poll(0)
        self._errors.clear()
        return result

    async def _refresh(self) -> None:
        """Refresh the cluster's metadata, so that librdkafka stops sending requests to a dead broker."""
        if self._refreshing is None or self._refreshing.done():
            self._refreshing = run_in_own_thread(self._fetch_metadata)
        await asyncio.shield(self._refreshing)

    def _fetch_metadata(self) -> None:
        with suppress(KafkaException):  # Without a name, the answer would list all topics.
            self._admin.list_topics(self._known_topic, timeout=1.0)

    def _cause(self, error: KafkaError) -> KafkaError:
        """Return the reason for a timeout, such as a refused login, if the library has reported one."""
        self._admin.poll(0)  # Calls back with the errors.
        causes = [each for each in self._errors if each.code() != KafkaError._ALL_BROKERS_DOWN]
        if causes and error.code() == KafkaError._TIMED_OUT:
            return causes[-1]
        return error
