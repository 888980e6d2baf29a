"""Keeps an attempt from sending two equal messages, which a retry could not tell apart. No I/O."""

from collections import Counter
from collections.abc import Iterable
from contextvars import ContextVar

from ..errors import InvalidArgument
from .records import OperationId


class SentMessages:
    """The messages without an id that one attempt has sent."""

    def __init__(self) -> None:
        self._sent: set[tuple[str, bytes]] = set()
        self._numbers: Counter[tuple[str, bytes]] = Counter()

    def check_is_new(self, message: OperationId) -> None:
        """Raise `InvalidArgument` if an equal message was sent."""
        if (message.name, message.digest) in self._sent:
            raise InvalidArgument(
                f"{message.name!r} repeats an equal message of this attempt. A retry that finds fewer items "
                "would take one for the other, and lose it",
                hint="name the item in the message, or give each message its own id= if it takes one",
            )

    def add(self, messages: Iterable[OperationId]) -> None:
        """Record the messages of one commit. Those may be equal, because a retry finds all or none."""
        self._sent.update((message.name, message.digest) for message in messages)

    def number(self, message: OperationId) -> int:
        """Count a message whose commit is yet to come, and return how many equal ones there have been."""
        self._numbers[message.name, message.digest] += 1
        return self._numbers[message.name, message.digest]


SENT_BY_WORKER: ContextVar[tuple[str, SentMessages] | None] = ContextVar("coterie.sent", default=None)
"""In a worker process, which has no journal, the key of the step and what its attempt has sent."""
