"""The stored records of actors, and their keys in the Store. No I/O.

map/<type>/<key>                                 the state
actor/group/...                                  plans and owners of partitions, as for consumer groups
actor/reminder/<type>/<partition>/<key>/<name>   a `Reminder`, or the record of an unfinished `ActorMessage`
actor/reminder/<type>/<partition>/<message id>   a `Reminder` to delete the journal of an ended message
actor/reply/<message id>                         an `ActorReply`; it expires
actor/step/<message id>/...                      the journal of a message, until the message has ended
"""

import hashlib
from collections.abc import Callable
from zlib import crc32

import msgspec

from coterie import Principal
from coterie._core.codec.records import record_decoder
from coterie._core.effects.stalls import Stall, continued, waits_for_after
from coterie._core.effects.supervisor import Again, Failed
from coterie._core.ports.context import Caller
from coterie._core.ports.store import Entry
from coterie._core.storage.names import quoted
from coterie.errors import Diverged, Outcome, Unavailable
from coterie.events.partitions.keys import GroupKeys
from coterie.services.outcomes import Redirect

PARTITIONS = 64
"""The number of partitions of each actor type.

All nodes and all stored reminders depend on this number, so it is not a setting.
"""
RETRY_WINDOW_S = 120.0
"""How long a client resends a message.

Replies to messages without an idempotency key are kept twice as long.
"""
ERROR_BYTES = 500
"""The maximum size of the error text that is stored with a failed reminder."""
REPLY = "reply"
"""The key suffix under which an actor copies its reply into the caller's journal.

Only the reply to a message that has changed something is copied.
"""
UNFINISHED = "unfinished-message"
"""The name of the reminder that records an actor's unfinished message. No method can have this name."""


class Moved(Redirect):
    """The activation is gone, or is not on this node. The client resends the message."""

    code = "actor_moved"


class Interrupted(Unavailable):
    """The Store has failed or refused a request for a message. The client resends the message."""

    code = "actor_interrupted"


class ActorMessage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A stored call of an actor's method, from which a node can run the call again without its caller."""

    target: str
    body: bytes
    digest: bytes
    principal: Principal | None
    timeout_s: float
    reminder: str
    """The key of the reminder that triggered this message, or an empty string."""
    caller: Caller | None = None


class ActorReply(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The stored result or error of a message. A duplicate of the message gets the same reply."""

    digest: bytes
    """A hash of the message's arguments, to detect a reused idempotency key. Empty if not needed."""
    value: bytes
    """The result, or the detail of a declared error."""
    error: tuple[str, str, str, Outcome] | None = None
    """Code, message, hint and outcome of a declared error."""


class Reminder(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A stored call of an actor's method that is due at a later time. Times are in seconds since 1970."""

    id: str
    actor_key: str
    target: str
    body: bytes
    due: float
    every_s: float | None = None
    failures: int = 0
    retry_at: float = 0.0
    error: str = ""
    """The class name of the last attempt's error.

    Only the message of `Diverged` is included, because other messages may contain the app's data.
    """
    parked: bool = False
    """Whether retries have stopped until an operator intervenes. A parked message blocks its actor."""
    outages: int = 0
    """How many attempts in a row have failed because of an outage."""
    stall: Stall | None = None
    """What those attempts wait for."""

    @classmethod
    def of_cleanup(cls, key: str, id_: str) -> Reminder:
        """Return the reminder to delete the journal of the message `id_`."""
        return cls(id_, key, "", b"", 0.0)

    @property
    def is_cleanup(self) -> bool:
        """Whether this reminder deletes the journal of an ended message, instead of calling a method."""
        return not self.target

    @property
    def turn_id(self) -> str:
        """The message id for the reminder's current occurrence. Retries have the same id."""
        return derived_id(self.id, self.due)

    @property
    def next_attempt(self) -> float:
        """The time at which the reminder runs next, unless it is parked."""
        return max(self.due, self.retry_at)

    def after(self, verdict: Again | Failed, now: float) -> Reminder:
        """Return the reminder after a failed attempt.

        `failures` is only a copy for operators: the count in the journal decides when it is parked.
        """
        error = type(verdict.error).__name__ if verdict.error else self.error
        if isinstance(verdict.error, Diverged):
            error = f"{error}: {verdict.error}".encode(errors="replace")[:ERROR_BYTES].decode(errors="ignore")
        stall = self.stall if verdict.tries.outages else None
        if verdict.tries.outages and verdict.error is not None:
            stall = continued(stall, waits_for_after(verdict.error), error, now)
        return msgspec.structs.replace(
            self,
            stall=stall,
            failures=max(1, verdict.tries.failures + verdict.tries.deaths),
            error=error,
            retry_at=now + verdict.pause_s if isinstance(verdict, Again) else 0.0,
            parked=isinstance(verdict, Failed),
            outages=verdict.tries.outages,
        )

    def following(self, now: float) -> Reminder:
        """Return the next run of a periodic reminder. Periods that were missed are skipped."""
        assert self.every_s is not None  # noqa: S101 - the caller has checked
        periods = max(1, 1 + (now - self.due) // self.every_s)
        due = self.due + periods * self.every_s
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
    """Return the Store keys that record the assignment of actor partitions to nodes."""
    return GroupKeys(app, "actor")


class ActorKeys:
    """Builds the Store keys of one actor type."""

    def __init__(self, app: str, name: str) -> None:
        self.unit: str = f"-actor/{name}"
        """The name of the group in which nodes share the partitions of this actor type."""
        self.owners: str = f"{group_keys(app).owners}{self.unit}/"
        self.states: str = f"{app}/map/{name}/"
        self.replies: str = f"{app}/actor/reply/"
        self.steps: str = f"{app}/actor/step/"
        self.reminders: str = f"{app}/actor/reminder/{name}/"

    def reminders_in(self, partition: int) -> str:
        """Return the prefix of a partition's reminders."""
        return f"{self.reminders}{partition:02}/"

    def journal(self, id_: str) -> str:
        """Return the key prefix of the journal of the message `id_`."""
        return f"{self.steps}{id_}/"

    def cleanup(self, key: str, id_: str) -> str:
        """Return the Store key of the cleanup job for the finished message `id_` of the actor `key`.

        The job is stored as a reminder, and deletes the steps that were recorded for the message.
        """
        return self.reminders_in(partition_of(key)) + id_

    def reminder(self, key: str, name: str = "") -> str:
        """Return the key of a reminder, or without `name` the prefix of an actor's reminders."""
        return f"{self.reminders_in(partition_of(key))}{quoted(key)}/{quoted(name)}"
