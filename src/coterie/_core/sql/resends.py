"""Identifies the messages that a task, step or handler sends in a SQL transaction of its own.

A retry repeats that transaction, which no journal records. So its messages get ids that every attempt derives
in the same way, as in `begin_messages`, and the engine drops the copies.
"""

from ..codec import text_digest
from ..concurrency.threads import call_of_thread
from ..effects import Execution, OperationId, digest_of
from ..effects.messages import SENT_BY_WORKER, SentMessages
from ..tasks.running_step import RunningStep


class Resends:
    """The ids of the messages of one call, such as `db.start_many`."""

    def __init__(self) -> None:
        call = call_of_thread()
        scope = None if call is None or call.execution is None else call.execution.scope()
        self._sent: SentMessages | None
        self._origin, self._sent = SENT_BY_WORKER.get() or ("", None)
        self._messages: list[OperationId] = []
        if call is not None and isinstance(scope, Execution) and not scope.repeatable:
            self._sent = scope.messages
            self._origin = call.work.id if isinstance(call.work, RunningStep) else scope.pages.prefix

    @property
    def are_possible(self) -> bool:
        """Whether the calling code may run again, and send the same messages."""
        return self._sent is not None

    def id_of(self, name: str, identity: object, *, may_repeat: bool = False) -> str:
        """Return the id of a message that has none. It is empty if the message cannot be sent again."""
        if self._sent is None:
            return ""
        message = OperationId(name, digest_of(identity))
        if not may_repeat:
            self._sent.check_is_new(message)
            self._messages.append(message)
        return text_digest(f"{self._origin} {name} {message.digest.hex()} {self._sent.number(message)}")

    def note_commit(self) -> None:
        """Record that the messages are sent."""
        if self._sent is not None:
            self._sent.add(self._messages)
