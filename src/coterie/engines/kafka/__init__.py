"""The Kafka engine: a Log, to be joined with the Store of another engine."""

from __future__ import annotations

from coterie.lowlevel import EngineDescriptor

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
