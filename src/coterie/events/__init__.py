"""Topics: events that are kept, and given to each group of subscribers.

The events are in the Log. The progress of each group is in the Store, so that an event, what its handler
writes and what it publishes are one commit, whatever engine has the Log.
"""

from .block import TopicBlock
from .declarations import Join, Topic, View
from .events import Event
from .formats import CloudEvents, Format, Json, Raw
from .schema_formats import Avro, Protobuf
from .topic import Subscription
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
    "Topic",
    "TopicBlock",
    "Tumbling",
    "View",
    "ViewStatus",
]
