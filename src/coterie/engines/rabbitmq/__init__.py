"""The RabbitMQ engine, which exposes the queues of other programs as external topics.

It stores none of an app's own data. Start with `queue`; `messages` maps the keys and headers of events to
AMQP messages.
"""

from coterie.engines.api import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="rabbitmq",
    aliases=("rabbitmqs", "amqp", "amqps"),
    purpose="to use an existing queue, declare Topic(app, ..., at=URL)",
    open_topic="coterie.engines.rabbitmq.queue:open_topic",
    cloudevents_prefix="cloudEvents_",
    requirement="coterie[rabbitmq]",
)
