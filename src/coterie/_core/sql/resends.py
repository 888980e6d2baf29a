"""Identifies the messages that a task, step or handler sends in a SQL transaction of its own.

A retry repeats that transaction, which no journal records. So its messages get ids that every attempt derives
in the same way, and the engine drops the copies. The rule for equal messages is that of `begin_messages`:
once several transactions have sent one, the relay remembers that, and delivers those of a retry too.
"""

import msgspec

from ..codec import text_digest
from ..concurrency.threads import call_of_thread
from ..effects import Execution, OperationId, digest_of
from ..effects.messages import SENT_BY_WORKER, SentMessages
from ..tasks.running_step import RunningStep


class Equals(msgspec.Struct, frozen=True, array_like=True):
    """What an outbox row tells the relay about the other messages of its sender that may equal it."""

    key: str
    """The same for all equal messages of one task, step or handler."""
    is_repeat: bool
    """Whether an earlier transaction of the same attempt has sent one."""
    is_retry: bool
    """Whether there may have been an earlier attempt."""


class Resends:
    """The ids of the messages of one call, such as `db.start_many`."""

    def __init__(self) -> None:
        call = call_of_thread()
        scope = None if call is None or call.execution is None else call.execution.scope()
        self._sent: SentMessages | None
        self._origin, self._sent, is_first_attempt = SENT_BY_WORKER.get() or ("", None, False)
        self._is_retry = not is_first_attempt
        self._keys: dict[str, str] = {}
        """The key of each message, by the id that it was given."""
        if call is not None and isinstance(scope, Execution) and not scope.repeatable:
            self._sent = scope.messages
            self._origin = call.work.id if isinstance(call.work, RunningStep) else scope.pages.prefix
            self._is_retry = not scope.is_first_attempt

    @property
    def are_possible(self) -> bool:
        """Whether the calling code may run again, and send the same messages."""
        return self._sent is not None

    def id_of(self, name: str, identity: object) -> str:
        """Return the id of a message that has none. It is empty if the message cannot be sent again."""
        if self._sent is None:
            return ""
        message = OperationId(name, digest_of(identity))
        key = f"{self._origin} {name} {message.digest.hex()}"
        id_ = text_digest(f"{key} {self._sent.number(key)}")
        self._keys[id_] = key
        return id_

    def equals_of(self, id_: str) -> Equals | None:
        """Return what the relay must know about the message that got `id_` from `id_of`, if anything."""
        key = self._keys.get(id_)
        if key is None or self._sent is None:
            return None
        is_repeat = self._sent.has_committed(key)
        if not (is_repeat or self._is_retry):
            return None
        return Equals(text_digest(key), is_repeat, self._is_retry)

    def note_commit(self) -> None:
        """Record that the messages are sent."""
        if self._sent is not None:
            self._sent.add(self._keys.values())
