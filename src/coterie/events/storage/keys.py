"""The keys under which the Store keeps the state of topics.

group/...                               see `partitions/keys.py`; a unit is `<group>/<topic>`
cursor/<group>/<topic>/<partition>      the progress of a consumer group
done/<group>/<topic>/<partition>/...    the journal of handler commits that the cursor does not cover yet
skipped/<group>/<topic>/<partition>     where a group has skipped types of events that its topic did not list
layout/<topic>                          the number of partitions, and whether the topic uses its outbox
split/<topic>/<partition>               the parent's end offset when this partition was split from it
out/<topic>/<partition>/<time>/<id>     the outbox: committed events that are not in the Log yet
later/<topic>/<partition>/<time>/<id>   delayed events
relay/<topic>/<partition>               the batch of outbox events that is being appended to the Log
id/<topic>/<id>                         the ids of published events, for deduplication
body/<topic>/<digest>                   when a large message's body was last appended
body-part/<topic>/<digest>/<number>     the parts of that body
resolved/<topic>/<partition>/...        dead letters that were replayed or dropped
replay/<group>/<topic>/<partition>/...  replayed dead letters of an external topic, until they are handled
replayed/<group>/<topic>/<partition>    rewritten with each such replay, to wake the consumer
broker/<topic>                          the last known number of partitions of an external topic
adopted/<group>/<topic>                 in older data, marks a private group that is now the broker's
writer/<topic>                          the secret that signs the headers of this app in an external topic
"""

from coterie._core.storage.names import quoted

from ..partitions.keys import MOSTLY_IDLE, GroupKeys

RELAY: str = MOSTLY_IDLE
"""The reserved group name under which outbox relays and view coordinators are assigned to nodes."""
INBOX = "-inbox"
"""The reserved group name of the workers that copy messages from an external queue into a topic."""
SENDING = ":out"
"""The name suffix of the internal topic through which events are sent to an external queue."""


class TopicKeys(GroupKeys):
    """Builds the Store keys for the topics of one app."""

    def __init__(self, app: str) -> None:
        super().__init__(app, "topic")
        self.all: str = f"{app}/topic/"
        self.outboxes: str = f"{self.all}out/"
        self.delayed: str = f"{self.all}later/"
        self.layouts: str = f"{self.all}layout/"
        self.cursors: str = f"{self.all}cursor/"
        self.journals: str = f"{self.all}done/"
        self.replay_signals: str = f"{self.all}replayed/"
        self.ids: str = f"{self.all}id/"

    def cursor(self, unit: str, partition: int) -> str:
        """Return the key of a consumer group's cursor (its saved position) in a partition."""
        return f"{self.cursors}{unit}/{partition:04}"

    def done(self, unit: str, partition: int) -> str:
        """Return the key prefix of the journal that records a group's handled events in a partition."""
        return f"{self.journals}{unit}/{partition:04}/"

    def skips(self, unit: str, partition: int) -> str:
        """Return the key that says which events a group has skipped in a partition."""
        return f"{self.all}skipped/{unit}/{partition:04}"

    def replays(self, unit: str, partition: int) -> str:
        """Return the key prefix of the replayed dead letters that wait for a group in a partition."""
        return f"{self.all}replay/{unit}/{partition:04}/"

    def replay_signal(self, unit: str, partition: int) -> str:
        """Return the key whose change tells a consumer that its partition has new replays."""
        return f"{self.replay_signals}{unit}/{partition:04}"

    def adopted(self, unit: str) -> str:
        """Return the key that says, in older data, that a private group has become the broker's group."""
        return f"{self.all}adopted/{unit}"

    def broker(self, topic: str) -> str:
        """Return the key that holds the last known number of partitions of an external topic."""
        return f"{self.all}broker/{topic}"

    def layout(self, topic: str) -> str:
        """Return the key of a topic's `Layout`, which holds its number of partitions."""
        return f"{self.layouts}{topic}"

    def split(self, topic: str, partition: int) -> str:
        """Return the key that stores the offset at which an added partition was split from its parent."""
        return f"{self.all}split/{topic}/{partition:04}"

    def outbox(self, topic: str, partition: int) -> str:
        """Return the key prefix of a partition's outbox: committed events that are not in the Log yet."""
        return f"{self.outboxes}{topic}/{partition:04}/"

    def later(self, topic: str, partition: int) -> str:
        """Return the key prefix of a partition's delayed events."""
        return f"{self.delayed}{topic}/{partition:04}/"

    def relay(self, topic: str, partition: int) -> str:
        """Return the key that lists the outbox events that a partition's relay is appending to the Log."""
        return f"{self.all}relay/{topic}/{partition:04}"

    def writer(self, topic: str) -> str:
        """Return the key of the secret with which the app signs its headers in an external topic."""
        return f"{self.all}writer/{topic}"

    def resolved(self, topic: str, partition: int) -> str:
        """Return the key prefix of the markers for dead letters that were replayed or dropped."""
        return f"{self.all}resolved/{topic}/{partition:04}/"

    def bodies(self, topic: str) -> str:
        """Return the key prefix of the entries that say when each large body was last appended."""
        return f"{self.all}body/{topic}/"

    def body_parts(self, topic: str, digest: str) -> str:
        """Return the key prefix of the parts of a large body."""
        return f"{self.all}body-part/{topic}/{digest}/"

    def id(self, topic: str, id_: str) -> str:
        """Return the key that says that an event with this id was published."""
        return f"{self.ids}{topic}/{quoted(id_)}"
