"""Identifies the messages that a task, step or handler sends in a SQL transaction of its own.

A retry repeats that transaction, which no journal records. So its messages get ids that every attempt derives
in the same way, as in `begin_messages`, and the engine drops the copies.
"""

from ..codec import text_digest
from ..concurrency.threads import call_of_thread
from ..effects import Execution, OperationId, digest_of
from ..tasks.running_step import RunningStep


class Resends:
    """The ids of the messages of one call, such as `db.start_many`."""

    def __init__(self) -> None:
        call = call_of_thread()
        scope = None if call is None or call.execution is None else call.execution.scope()
        self._execution: Execution | None = None
        self._origin = ""
        self._messages: list[OperationId] = []
        if call is not None and isinstance(scope, Execution) and not scope.repeatable:
            self._execution = scope
            self._origin = call.work.id if isinstance(call.work, RunningStep) else scope.pages.prefix

    @property
    def are_possible(self) -> bool:
        """Whether the calling code may run again, and send the same messages."""
        return self._execution is not None

    def id_of(self, name: str, identity: object) -> str:
        """Return the id of a message that has none. It is empty if the message cannot be sent again."""
        execution = self._execution
        if execution is None:
            return ""
        message = OperationId(name, digest_of(identity))
        execution.messages.check_is_new(message)
        self._messages.append(message)
        number = execution.messages.number(message)
        return text_digest(f"{self._origin} {name} {message.digest.hex()} {number}")

    def note_commit(self) -> None:
        """Record that the messages are sent."""
        if self._execution is not None:
            self._execution.messages.add(self._messages)
