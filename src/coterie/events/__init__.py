"""Topics, consumer groups and views.

A `Topic` stores published events in partitions and delivers each event to every consumer group. A `View`
aggregates the events of a topic into a map, and a `Join` pairs the events of two topics. A topic can also be
external: a Kafka topic or a RabbitMQ queue that belongs to other programs.

Events are stored in the Log, but each group's progress is stored in the Store. Marking an event as handled
can therefore share one commit with the handler's writes and the events that it publishes, whichever engine
provides the Log. Events that a commit publishes wait in an outbox in the Store until a relay appends them to
the Log.

Start with `declarations` and `topic`, which are the public API. `block` assembles these parts on a node:

    publishing   the write path: straight to the Log, or through the outbox and its relay
    consuming    the read path: fetches events, calls handlers, and saves each group's progress
    partitions   assigns each partition to one node
    views        aggregations, windows and joins, built on consumer groups
    formats      encodes events as MessagePack, JSON, CloudEvents, Avro or Protobuf
    storage      Store keys, Log positions, retention and dead letters
    external     Kafka topics and RabbitMQ queues that belong to other programs
    ops          the `coterie topics` commands, the doctor's checks and the lag metrics
"""

from .block import TopicBlock
from .declarations import Join, Topic, View
from .events import Event
from .formats.avro import Avro
from .formats.base import CloudEvents, Format, Json, Raw
from .formats.protobuf import Protobuf
from .topic import Subscription, SubscriptionOptions
from .views import Hopping, Latest, SessionWindow, Sliding, Tumbling, ViewStatus

__all__ = [
    "Avro",
    "CloudEvents",
    "Event",
    "Format",
    "Hopping",
    "Join",
    "Json",
    "Latest",
    "Protobuf",
    "Raw",
    "SessionWindow",
    "Sliding",
    "Subscription",
    "SubscriptionOptions",
    "Topic",
    "TopicBlock",
    "Tumbling",
    "View",
    "ViewStatus",
]
