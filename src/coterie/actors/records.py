"""What the Store keeps of actors, and under which keys. No I/O.

map/<type>/<key>                                 the state
actor/group/...                                  plans and owners of partitions, as for consumer groups
actor/reminder/<type>/<partition>/<key>/<name>   a `Reminder`, or the record of an unfinished `ActorMessage`
actor/reminder/<type>/<partition>/<message id>   a `Reminder` to delete the pages of a message that has ended
actor/reply/<message id>                         a `ActorReply`; it expires
actor/step/<message id>/...                      the pages of a message's execution, until it has ended
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from zlib import crc32

import msgspec

from coterie import Principal
from coterie._core.codec.records import record_decoder
from coterie._core.effects.supervisor import Again, Failed
from coterie._core.ports.context import Caller
from coterie._core.ports.store import Entry
from coterie._core.storage.names import quoted
from coterie.errors import Diverged, Outcome, Unavailable
from coterie.events.partitions.keys import GroupKeys
from coterie.services.outcomes import Redirect

__all__ = [
    "ERROR_BYTES",
    "PARTITIONS",
    "REPLY",
    "RETRY_WINDOW_S",
    "UNFINISHED",
    "ActorKeys",
    "ActorMessage",
    "ActorReply",
    "Interrupted",
    "Moved",
    "Reminder",
    "derived_id",
    "encode",
    "group_keys",
    "is_intent",
    "partition_of",
    "read_message",
    "read_reminder",
    "read_reply",
]

PARTITIONS = 64
"""Per actor type. All nodes and all stored reminders depend on this number, so it is not a setting."""
RETRY_WINDOW_S = 120.0
"""For how long a client resends a message. Replies to messages without a key are kept twice as long."""
ERROR_BYTES = 500
"""How much a reminder keeps of its last error."""
REPLY = "reply"
"""In the journal of an execution that has sent a message: its reply, if the message has changed something."""
UNFINISHED = "unfinished-message"
"""The name of the reminder that records an actor's unfinished message. No method can have this name."""


class Moved(Redirect):
    """The activation is gone, or is not on this node. The client resends the message."""

    code = "actor_moved"


class Interrupted(Unavailable):
    """The Store has failed or refused a request for a message. The client resends the message."""

    code = "actor_interrupted"


class ActorMessage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a node needs to run a message again without its caller."""

    target: str
    body: bytes
    digest: bytes
    principal: Principal | None
    timeout_s: float
    reminder: str
    """The key of the reminder that it runs for, if any."""
    caller: Caller | None = None


class ActorReply(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How a message ended. A duplicate of it gets the same answer."""

    digest: bytes
    """Of the arguments, if a duplicate could have different ones."""
    value: bytes
    """The result, or the detail of a declared error."""
    error: tuple[str, str, str, Outcome] | None = None
    """Code, message, hint and outcome of a declared error."""


class Reminder(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A future call. Times are in seconds since 1970."""

    id: str
    actor_key: str
    target: str
    body: bytes
    due: float
    every_s: float | None = None
    failures: int = 0
    retry_at: float = 0.0
    error: str = ""
    """The type of the last error, and how the code has diverged. Other messages may hold data."""
    parked: bool = False
    """Whether it has given up, and waits for a person. A parked message keeps its actor."""
    outages: int = 0
    """How many attempts in a row have met an outage."""

    @classmethod
    def of_cleanup(cls, key: str, id_: str) -> Reminder:
        """Return the reminder to delete the journal of the message `id_`."""
        return cls(id_, key, "", b"", 0.0)

    @property
    def is_cleanup(self) -> bool:
        """Whether it deletes a journal, and calls nothing."""
        return not self.target

    @property
    def turn_id(self) -> str:
        """The same for all attempts at the run that is due."""
        return derived_id(self.id, self.due)

    @property
    def next_attempt(self) -> float:
        """When to run it, unless it is parked."""
        return max(self.due, self.retry_at)

    def after(self, verdict: Again | Failed, now: float) -> Reminder:
        """Return the reminder after a failed attempt.

        `failures` is only a copy for operators: the count in the journal decides when it is parked.
        """
        error = type(verdict.error).__name__ if verdict.error else self.error
        if isinstance(verdict.error, Diverged):
            error = f"{error}: {verdict.error}".encode(errors="replace")[:ERROR_BYTES].decode(errors="ignore")
        return msgspec.structs.replace(
            self,
            failures=max(1, verdict.tries.failures + verdict.tries.deaths),
            error=error,
            retry_at=now + verdict.pause_s if isinstance(verdict, Again) else 0.0,
            parked=isinstance(verdict, Failed),
            outages=verdict.tries.outages,
        )

    def following(self, now: float) -> Reminder:
        """Return the next run of a periodic reminder. Periods that were missed are skipped."""
        assert self.every_s is not None  # noqa: S101 - the caller has looked
        due = self.due + max(1, 1 + (now - self.due) // self.every_s) * self.every_s
        return Reminder(self.id, self.actor_key, self.target, self.body, due, self.every_s)


encode: Callable[[object], bytes] = msgspec.msgpack.Encoder().encode
read_message: Callable[[bytes], ActorMessage] = record_decoder(
    ActorMessage, "an unfinished message of an actor"
)
read_reply: Callable[[bytes], ActorReply] = record_decoder(ActorReply, "the reply of an actor")
read_reminder: Callable[[bytes], Reminder] = record_decoder(Reminder, "a reminder of an actor")


def is_intent(entry: Entry) -> bool:
    """Return whether an entry among the reminders is the record of an unfinished message."""
    return entry.key.endswith(f"/{UNFINISHED}")


def partition_of(key: str) -> int:
    """Return the partition of an actor."""
    return crc32(key.encode()) % PARTITIONS


def derived_id(*parts: object) -> str:
    """Return a message id that depends only on `parts`."""
    return hashlib.blake2b(encode(parts), digest_size=16).hexdigest()


def group_keys(app: str) -> GroupKeys:
    """Return the keys of the plans and owners of all actor types."""
    return GroupKeys(app, "actor")


class ActorKeys:
    """The keys of one actor type."""

    def __init__(self, app: str, name: str) -> None:
        self.unit: str = f"-actor/{name}"
        """Its name among the groups of a member."""
        self.owners: str = f"{group_keys(app).owners}{self.unit}/"
        self.states: str = f"{app}/map/{name}/"
        self.replies: str = f"{app}/actor/reply/"
        self.steps: str = f"{app}/actor/step/"
        self.reminders: str = f"{app}/actor/reminder/{name}/"

    def reminders_in(self, partition: int) -> str:
        """Return the prefix of a partition's reminders."""
        return f"{self.reminders}{partition:02}/"

    def journal(self, id_: str) -> str:
        """Return the prefix of the pages of a message."""
        return f"{self.steps}{id_}/"

    def cleanup(self, key: str, id_: str) -> str:
        """Return the key of the reminder to delete the journal of a message."""
        return self.reminders_in(partition_of(key)) + id_

    def reminder(self, key: str, name: str = "") -> str:
        """Return the key of a reminder, or without `name` the prefix of an actor's reminders."""
        return f"{self.reminders_in(partition_of(key))}{quoted(key)}/{quoted(name)}"
