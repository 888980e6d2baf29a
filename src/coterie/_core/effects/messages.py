"""Equal messages: how an attempt numbers those that its journal does not record, and warns of copies."""

import logging
from collections import Counter
from collections.abc import Iterable
from contextvars import ContextVar

_log = logging.getLogger("coterie.executions")


def warn_of_copy(name: str) -> None:
    """Log that a retry sends a message again, because earlier attempts have sent several equal ones."""
    _log.warning(
        "a retry sends %r again, because an earlier attempt has sent several equal messages. To send each "
        "exactly once, name the item in the message, or give the message an id=",
        name,
    )


class SentMessages:
    """The messages without an id that one attempt has sent, each known by a key that equal ones share."""

    def __init__(self) -> None:
        self._committed: set[str] = set()
        self._numbers: Counter[str] = Counter()

    def has_committed(self, key: str) -> bool:
        """Return whether an earlier commit has sent an equal message."""
        return key in self._committed

    def add(self, keys: Iterable[str]) -> None:
        """Record the messages of one commit."""
        self._committed.update(keys)

    def number(self, key: str) -> int:
        """Count a message whose commit is yet to come, and return how many equal ones there have been."""
        self._numbers[key] += 1
        return self._numbers[key]


SENT_BY_WORKER: ContextVar[tuple[str, SentMessages, bool] | None] = ContextVar("coterie.sent", default=None)
"""In a worker process: the step's key, what its attempt has sent, and whether it is the first."""
