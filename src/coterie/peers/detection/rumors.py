"""The queue of rumors that a node has yet to pass on. No I/O.

Das, Gupta and Motivala, "SWIM" (DSN 2002), section 4. A bounded number of rumors is piggybacked on each
message that is sent anyway. Each rumor is sent often enough to reach all nodes with high probability, and the
rumors that were sent least often go first. A newer rumor about a node replaces the older one.
"""

import heapq
from collections.abc import Iterable, Sequence
from operator import attrgetter

from .messages import Rumor


class _Pending:
    __slots__ = ("rumor", "sent")

    def __init__(self, rumor: Rumor) -> None:
        self.rumor = rumor
        self.sent = 0


_sent = attrgetter("sent")


class Rumors:
    """The rumors that a node passes on."""

    def __init__(self, max_rumors: int) -> None:
        self._max_rumors = max_rumors
        self._pending: dict[str, _Pending] = {}

    def add(self, rumor: Rumor) -> None:
        """Start passing on `rumor`, replacing any older rumor about the same node."""
        self._pending[rumor.id] = _Pending(rumor)

    def drop(self, ids: Iterable[str]) -> None:
        """Stop passing on rumors about these nodes."""
        for id_ in ids:
            self._pending.pop(id_, None)

    def take(self, repeats: int, first: Sequence[Rumor] = ()) -> tuple[Rumor, ...]:
        """Return the rumors for the next message. Each is returned `repeats` times, then dropped.

        The rumors in `first` are always included as well, because the receiver needs them.
        """
        pending = self._pending
        if not pending:
            return tuple(first)
        chosen: Iterable[_Pending] = pending.values()
        if len(pending) > self._max_rumors:
            chosen = heapq.nsmallest(self._max_rumors, chosen, key=_sent)
        rumors = list(first)
        for each in tuple(chosen):
            each.sent += 1
            if each.sent >= repeats:
                del pending[each.rumor.id]
            if each.rumor not in first:
                rumors.append(each.rumor)
        return tuple(rumors)
