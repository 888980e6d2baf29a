"""The keys under which the Store keeps the state of topics.

group/...                               see `kernel.partitions.keys`; a unit is `<group>/<topic>`
cursor/<group>/<topic>/<partition>      the progress of the group
done/<group>/<topic>/<partition>/...    events beyond that whose handlers have committed
layout/<topic>                          its number of partitions, and whether it uses its outbox
split/<topic>/<partition>               the offset at which an added partition has left its parent
out/<topic>/<partition>/<time>/<id>     events that a commit has published, on their way to the Log
later/<topic>/<partition>/<time>/<id>   events that are to be published later
relay/<topic>/<partition>               which of them are being written to the Log
id/<topic>/<id>                         ids of events that were published before
resolved/<topic>/<partition>/...        dead letters that were replayed or dropped
writer/<topic>                          the secret that signs the headers of this app in an external topic
"""

from __future__ import annotations

from coterie._core.storage.names import quoted

from .partitions.keys import MOSTLY_IDLE, GroupKeys

__all__ = ["INBOX", "RELAY", "SENDING", "TopicKeys"]

RELAY: str = MOSTLY_IDLE
"""The group that looks after the partitions themselves. No other group can have this name."""
INBOX = "-inbox"
"""The group that takes messages from a queue of another program."""
SENDING = ":out"
"""Ends the name of the topic that takes what is published to such a queue."""


class TopicKeys(GroupKeys):
    """The keys of the topics of an app."""

    def __init__(self, app: str) -> None:
        super().__init__(app, "topic")
        self.all: str = f"{app}/topic/"
        self.outboxes: str = f"{self.all}out/"
        self.delayed: str = f"{self.all}later/"
        self.layouts: str = f"{self.all}layout/"
        self.cursors: str = f"{self.all}cursor/"
        self.journals: str = f"{self.all}done/"
        self.ids: str = f"{self.all}id/"

    def cursor(self, unit: str, partition: int) -> str:
        """Return the key of a group's cursor."""
        return f"{self.cursors}{unit}/{partition:04}"

    def done(self, unit: str, partition: int) -> str:
        """Return what the keys of handled events begin with."""
        return f"{self.journals}{unit}/{partition:04}/"

    def layout(self, topic: str) -> str:
        """Return the key of the layout of a topic."""
        return f"{self.layouts}{topic}"

    def split(self, topic: str, partition: int) -> str:
        """Return the key that says where the parent of an added partition ended."""
        return f"{self.all}split/{topic}/{partition:04}"

    def outbox(self, topic: str, partition: int) -> str:
        """Return what the keys of events on their way to the Log begin with."""
        return f"{self.outboxes}{topic}/{partition:04}/"

    def later(self, topic: str, partition: int) -> str:
        """Return what the keys of events for later begin with."""
        return f"{self.delayed}{topic}/{partition:04}/"

    def relay(self, topic: str, partition: int) -> str:
        """Return the key of what is being written to the Log."""
        return f"{self.all}relay/{topic}/{partition:04}"

    def writer(self, topic: str) -> str:
        """Return the key of the app's secret for an external topic."""
        return f"{self.all}writer/{topic}"

    def resolved(self, topic: str, partition: int) -> str:
        """Return what the markers of resolved dead letters begin with."""
        return f"{self.all}resolved/{topic}/{partition:04}/"

    def id(self, topic: str, id_: str) -> str:
        """Return the key that says that an event with this id was published."""
        return f"{self.ids}{topic}/{quoted(id_)}"
