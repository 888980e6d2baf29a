"""A Kafka topic of programs that know nothing of Coterie, such as `kafka://host:9092/site.clicks`."""

from __future__ import annotations

import re
from collections.abc import Sequence

from confluent_kafka import murmur2

from coterie._core.engines.common.urls import split_url
from coterie.engines.api import Bounds, Entropy, LogGuarantees, Record, Segment, as_bytes
from coterie.errors import InvalidConfiguration, NotFound

from .config import KafkaConfig
from .group import KafkaMember
from .guarantees import guarantees
from .log import KafkaLog
from .topics import TopicAdmin

__all__ = ["KafkaTopic", "open_topic"]


class KafkaTopic:
    """Implements `ExternalTopic` and `HasGroups` for one Kafka topic. It needs no administrative rights."""

    def __init__(self, config: KafkaConfig, name: str) -> None:
        # The owner's settings decide how durable records are, so this promises the least.
        self.guarantees: LogGuarantees = guarantees(replicas=1, synced=False)
        self._config = config
        self._name = name
        self._topics = TopicAdmin(config)
        self._log = KafkaLog(config, self._topics, self.guarantees)

    async def partitions(self) -> int:
        found = (await self._topics.describe(self._name)).partitions
        if found:
            return found
        raise NotFound(
            f"Kafka at {self._config.server_name} has no topic {self._name!r}",
            hint="check the name, or ask its owner to create it: Coterie does not create external topics",
        )

    def partition_of(self, key: str, partitions: int) -> int:
        # Java's partitioner. librdkafka's default would send the same key elsewhere.
        return int(murmur2(as_bytes(key), partitions))

    async def append(self, partition: int, records: Sequence[Record]) -> int:
        return await self._log.append(self._name, partition, records)

    async def read(self, partition: int, offset: int, *, limit: int) -> Segment:
        return await self._log.read(self._name, partition, offset, limit=limit)

    async def wait(self, partition: int, offset: int) -> None:
        await self._log.wait(self._name, partition, offset)

    async def bounds(self, partition: int) -> Bounds:
        return await self._log.bounds(self._name, partition)

    def member(self, group: str) -> KafkaMember:
        return KafkaMember(self._config, self._name, group)

    async def close(self) -> None:
        await self._log.close()


def open_topic(url: str, *, entropy: Entropy) -> KafkaTopic:
    """Return the topic that the path of `url` names. The rest of the URL is as for `KafkaConfig.from_url`."""
    parts = split_url(url)
    name = parts.path.strip("/")
    if not re.fullmatch(r"[A-Za-z0-9._-]{1,249}", name):
        raise InvalidConfiguration("the URL names no Kafka topic", hint="write kafka://host:9092/site.clicks")
    return KafkaTopic(KafkaConfig.from_url(parts._replace(path="").geturl(), external=True), name)
