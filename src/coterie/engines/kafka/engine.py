"""Opens and closes the engine for Kafka."""

from coterie.engines.api import Clock, Entropy

from .config import KafkaConfig
from .guarantees import guarantees
from .log import KafkaLog
from .topics import TopicAdmin


class KafkaEngine:
    """`Engine` on a Kafka cluster. It has a log and no store."""

    name = "kafka"
    store = None

    def __init__(self, config: KafkaConfig, topics: TopicAdmin) -> None:
        promised = guarantees(replicas=topics.replicas, synced=config.sync)
        self.log: KafkaLog = KafkaLog(config, topics, promised)

    def statistics(self) -> dict[str, int | float | str]:
        return {"kafka_producers": len(self.log.appenders), "kafka_consumers": len(self.log.readers)}

    async def close(self) -> None:
        await self.log.close()


async def open_engine(url: str, *, clock: Clock, entropy: Entropy) -> KafkaEngine:
    """Open the engine at `kafka://user:password@host:9092,host:9092`; see `KafkaConfig.from_url`.

    Raises:
        InvalidConfiguration: the URL or the settings of the brokers are invalid.
        PermissionDenied: the brokers refuse the login.
        Unavailable: no broker can be reached.
    """
    config = KafkaConfig.from_url(url)
    topics = TopicAdmin(config)
    await topics.open()
    return KafkaEngine(config, topics)
