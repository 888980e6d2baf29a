"""RabbitMQ: the queues of other programs, as external topics. It keeps nothing of an app's own."""

from __future__ import annotations

from coterie.lowlevel import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="rabbitmq",
    aliases=("rabbitmqs", "amqp", "amqps"),
    purpose="to use an existing queue, declare Topic(app, ..., at=URL)",
    open_topic="coterie.engines.rabbitmq.queue:open_topic",
    cloudevents_prefix="cloudEvents_",
    requirement="coterie[rabbitmq]",
)
