"""The Kafka engine, which provides a Log and must be combined with the Store of another engine.

Start with `log`, which maps the port directly to Kafka's topics, partitions and offsets. Calls to librdkafka
that block run on the threads of `pool`. `external` and `group` support topics and consumer groups that are
shared with other programs.
"""

from coterie.engines.api import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="kafka",
    aliases=("kafkas",),
    open="coterie.engines.kafka.engine:open_engine",
    open_topic="coterie.engines.kafka.external:open_topic",
    cloudevents_prefix="ce_",
    guarantees="coterie.engines.kafka.guarantees:CONFIGURATIONS",
    requirement="coterie[kafka]",
)
