"""The RabbitMQ engine: a Log on streams, and access to the queues of other programs."""

from __future__ import annotations

from ...ports.engine import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="rabbitmq",
    aliases=("rabbitmqs", "amqp", "amqps"),
    open="coterie.engines.rabbitmq.engine:open_engine",
    open_topic="coterie.engines.rabbitmq.queue:open_topic",
    cloudevents_prefix="cloudEvents_",
    rotates_login=True,
    guarantees="coterie.engines.rabbitmq.guarantees:CONFIGURATIONS",
    requirement="coterie[rabbitmq]",
    servers={"rabbitmq": "coterie.testing.lab.rabbitmq:RabbitMQ"},
)
