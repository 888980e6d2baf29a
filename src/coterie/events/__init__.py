"""Topics: events that are kept, and given to each group of subscribers.

The events are in the Log. The progress of each group is in the Store, so that an event, what its handler
writes and what it publishes are one commit, whatever engine has the Log.
"""

from .block import TopicBlock
from .declarations import TopicDeclarations
from .events import Event
from .formats import CloudEvents, Format, Json, Raw
from .schema_formats import Avro, Protobuf
from .topic import Options, Subscription, Topic
from .views import Join, Sliding, Source, Tumbling, View, ViewStatus, fold_over

__all__ = [
    "Avro",
    "CloudEvents",
    "Event",
    "Format",
    "Join",
    "Json",
    "Options",
    "Protobuf",
    "Raw",
    "Sliding",
    "Source",
    "Subscription",
    "Topic",
    "TopicBlock",
    "TopicDeclarations",
    "Tumbling",
    "View",
    "ViewStatus",
    "fold_over",
]
