"""Receipts, by which `Once` recognizes the change of an interrupted step. No I/O.

A receipt travels as the last part of its delta: a path at which nothing is removed and nothing is added.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from ...ports import Entropy
from ...ports.codec import ENCODER
from ..crdt import Delta
from .history import Change

__all__ = ["Receipts", "new_receipt", "time_of", "with_receipt"]

MAX_RECEIPTS = 50_000
_BYTES = 16
_NO_EFFECT = ENCODER.encode(()) + ENCODER.encode(None)


def new_receipt(now_s: float, entropy: Entropy) -> bytes:
    """Return a unique receipt. Receipts sort by time."""
    return b"o" + int(now_s * 1000).to_bytes(6) + entropy.secret(_BYTES - 7)


def time_of(receipt: bytes) -> float:
    """Return when a receipt was made, in seconds since 1970."""
    return int.from_bytes(receipt[1:7]) / 1000


def with_receipt(delta: Delta, receipt: bytes) -> Delta:
    """Return a delta with the same effect that carries `receipt`."""
    return Delta(delta.dot, (*delta.changes, (receipt, (), None)))


class Receipts(deque[bytes]):
    """The latest receipts that a replica has stored. Only an interrupted step searches them."""

    def __init__(self) -> None:
        super().__init__(maxlen=MAX_RECEIPTS)

    def note(self, changes: Iterable[Change]) -> None:
        """Keep the receipts of the changes that have one."""
        for change in changes:
            if change.delta.endswith(_NO_EFFECT) and len(change.delta) > _BYTES + len(_NO_EFFECT):
                self.append(change.delta[-_BYTES - len(_NO_EFFECT) : -len(_NO_EFFECT)])

    def merge(self, others: Iterable[bytes]) -> None:
        """Add the receipts of another replica. If there is no room for all, the oldest of both go."""
        both = sorted([*self, *set(others).difference(self)])
        self.clear()
        self.extend(both)

    def may_have_dropped(self, receipt: bytes) -> bool:
        """Return whether a receipt is too old to be found."""
        return len(self) == self.maxlen and receipt < self[len(self) // 2]

    def load(self, joined: bytes) -> None:
        """Reverse `b"".join(self)`."""
        self.extend(joined[start : start + _BYTES] for start in range(0, len(joined), _BYTES))
