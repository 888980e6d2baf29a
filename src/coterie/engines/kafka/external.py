"""A Kafka topic of programs that know nothing of Coterie, such as `kafka://host:9092/site.clicks`."""

import asyncio
import re
from collections.abc import Mapping, Sequence

from confluent_kafka import consistent, fnv1a, murmur2

from coterie._core.engines.common.urls import split_url
from coterie._core.ranges import check_choice
from coterie.engines.api import (
    Bounds,
    LogGuarantees,
    Record,
    Segment,
    SharedClients,
    TopicDescription,
    as_bytes,
)
from coterie.errors import InvalidConfiguration, NotFound, PermissionDenied

from .config import KafkaConfig
from .group import KafkaGroup
from .guarantees import guarantees
from .log import KafkaLog
from .topics import TopicAdmin

_PARTITIONERS = {"murmur2": murmur2, "consistent": consistent, "fnv1a": fnv1a}


class _Cluster:
    """The clients that all topics with one configuration share."""

    def __init__(self, config: KafkaConfig) -> None:
        self.config = config
        self._admin = TopicAdmin(config)
        # The owner's settings decide how durable records are, so this promises the least.
        self.log: KafkaLog = KafkaLog(config, self._admin, guarantees(replicas=1, synced=False))
        self._groups: dict[str, KafkaGroup] = {}

    def group(self, name: str) -> KafkaGroup:
        if name not in self._groups:
            self._groups[name] = KafkaGroup(self.config, self._admin, name)
            self.log.group = name
        return self._groups[name]

    async def close(self) -> None:
        await asyncio.gather(self.log.close(), *(group.close() for group in self._groups.values()))


class KafkaTopic:
    """Implements `ExternalTopic` for one Kafka topic. It needs no administrative rights."""

    def __init__(self, cluster: _Cluster, name: str) -> None:
        self.name: str = name
        self.guarantees: LogGuarantees = cluster.log.guarantees
        self._cluster = cluster
        self._log = cluster.log
        # The default is Java's partitioner. librdkafka's own would send the same key elsewhere.
        partitioner = str(dict(cluster.config.settings).get("partitioner", "murmur2")).removesuffix("_random")
        check_choice("the Kafka setting 'partitioner'", partitioner, tuple(_PARTITIONERS))
        self._partitioner = _PARTITIONERS[partitioner]

    @property
    def id(self) -> str:
        return f"{self.name} {self._log.topic_ids.get(self.name)}"  # Before Kafka 2.8, all ids are zero.

    async def describe(self) -> TopicDescription:
        try:
            found = await self._log.describe(self.name)
        except PermissionDenied as error:
            text = f"cannot use the topic {self.name!r}: {error.message}"
            raise PermissionDenied(text, hint=error.hint) from error
        if not found.partitions:
            raise NotFound(
                f"Kafka at {self._cluster.config.server_name} has no topic {self.name!r}",
                hint="check the name, or ask its owner to create it: Coterie does not create external topics",
            )
        return TopicDescription(found.partitions, found.may_read, found.may_write)

    def partition_of(self, key: str, partitions: int) -> int:
        return int(self._partitioner(as_bytes(key), partitions))

    async def append(self, partition: int, records: Sequence[Record]) -> int:
        return await self._log.append(self.name, partition, records)

    async def read(self, partition: int, offset: int, *, limit: int) -> Segment:
        return await self._log.read(self.name, partition, offset, limit=limit)

    async def wait(self, partition: int, offset: int) -> None:
        await self._log.wait(self.name, partition, offset)

    async def bounds(self, partition: int) -> Bounds:
        return await self._log.bounds(self.name, partition)

    async def offset_at(self, partition: int, time: float) -> int:
        return await self._log.offset_at(self.name, partition, time)

    def group(self, name: str) -> KafkaGroup:
        return self._cluster.group(name)


def open_topic(url: str, *, settings: Mapping[str, object], clients: SharedClients) -> KafkaTopic:
    """Return the topic that the path of `url` names. The rest of the URL is as for `KafkaConfig.from_url`."""
    parts = split_url(url)
    name = parts.path.strip("/")
    if not re.fullmatch(r"[A-Za-z0-9._-]{1,249}", name):
        raise InvalidConfiguration(
            "the URL must name a Kafka topic", hint="write kafka://host:9092/site.clicks"
        )
    config = KafkaConfig.from_url(parts._replace(path="").geturl(), external=True, settings=settings)
    return KafkaTopic(clients.get(config, lambda: _Cluster(config)), name)
