"""`Lookalikes`: finds a replay that has taken one object for another, as in `step(item.send)`. No I/O.

A step is known by its name, its arguments, and what its object was made with. Nothing else about the object
counts, since it may be a client that changes with use. But if a body calls the same step on two objects that
differ only otherwise, they are items, and each must have the *fingerprint* that its record has.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable

__all__ = ["Lookalikes"]


class Lookalikes:
    """Of one play of a body. Each method takes all that a step is `known_by`."""

    def __init__(self) -> None:
        self._fingerprints: defaultdict[Hashable, set[bytes]] = defaultdict(set)
        self._doubted: defaultdict[Hashable, list[str]] = defaultdict(list)
        self.mistaken: list[str] = []
        """The positions of the steps that have got the record of another object."""

    def add(self, known_by: Hashable, fingerprint: bytes) -> None:
        """Note that the body has called a step."""
        self._fingerprints[known_by].add(fingerprint)
        self._judge(known_by)

    def doubt(self, known_by: Hashable, position: str) -> None:
        """Note that the record at `position` has another fingerprint than its step."""
        self._doubted[known_by].append(position)
        self._judge(known_by)

    def _judge(self, known_by: Hashable) -> None:
        if len(self._fingerprints[known_by]) > 1:
            self.mistaken += self._doubted.pop(known_by, ())
