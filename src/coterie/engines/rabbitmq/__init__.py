"""RabbitMQ: the queues of other programs, as external topics. It keeps nothing of an app's own."""

from __future__ import annotations

from coterie._core.ports.engine import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="rabbitmq",
    aliases=("rabbitmqs", "amqp", "amqps"),
    open_topic="coterie.engines.rabbitmq.queue:open_topic",
    cloudevents_prefix="cloudEvents_",
    requirement="coterie[rabbitmq]",
    servers={"rabbitmq": "lab.servers.rabbitmq:RabbitMQ"},
)
