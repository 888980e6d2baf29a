"""Which rumors a node still passes on. No I/O.

Das, Gupta and Motivala, "SWIM" (DSN 2002), section 4: rumors travel on the messages that are sent anyway, a
bounded number on each. Each is sent so often that it reaches all nodes with high probability, and those that
were sent least often go first. A newer rumor about a node replaces the older one.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Sequence
from operator import attrgetter

from .messages import Rumor

__all__ = ["Rumors"]


class _Pending:
    __slots__ = ("rumor", "sent")

    def __init__(self, rumor: Rumor) -> None:
        self.rumor = rumor
        self.sent = 0


_sent = attrgetter("sent")


class Rumors:
    """The rumors that a node passes on."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._pending: dict[str, _Pending] = {}

    def add(self, rumor: Rumor) -> None:
        """Pass on `rumor` from now on, in place of an older one about the same node."""
        self._pending[rumor.id] = _Pending(rumor)

    def drop(self, ids: Iterable[str]) -> None:
        """Pass on nothing about these nodes any more."""
        for id_ in ids:
            self._pending.pop(id_, None)

    def take(self, repeats: int, first: Sequence[Rumor] = ()) -> tuple[Rumor, ...]:
        """Return the rumors for the next message. Each is returned `repeats` times, then dropped.

        Those in `first` come in addition, because the receiver needs them.
        """
        pending = self._pending
        if not pending:
            return tuple(first)
        chosen: Iterable[_Pending] = pending.values()
        if len(pending) > self._most:
            chosen = heapq.nsmallest(self._most, chosen, key=_sent)
        rumors = list(first)
        for each in tuple(chosen):
            each.sent += 1
            if each.sent >= repeats:
                del pending[each.rumor.id]
            if each.rumor not in first:
                rumors.append(each.rumor)
        return tuple(rumors)
