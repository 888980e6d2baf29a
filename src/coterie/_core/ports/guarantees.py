"""The levels in which an engine says what it guarantees and a declaration says what it needs.

The levels of consistency follow Viotti and Vukolić, "Consistency in Non-Transactional Distributed Storage
Systems" (2016).
"""

from __future__ import annotations

import enum

__all__ = ["Consistency", "Durability", "SharingScope"]


class _Ordered(enum.IntEnum):
    def __str__(self) -> str:
        return self.name.lower().replace("_", " ")


class Consistency(_Ordered):
    """What a read may return, weakest first."""

    EVENTUAL = 1
    """A read may be stale. When there are no new writes, all replicas converge."""

    SEQUENTIAL = 2
    """All clients see writes in the same order, which keeps the order of each client. A read may be stale."""

    LINEARIZABLE = 3
    """A read returns the newest acknowledged write: as if there were one copy."""


class Durability(_Ordered):
    """What an acknowledged write survives, weakest first."""

    NONE = 0
    """Nothing: it is in the memory of one process."""

    PROCESS_CRASH = 1
    """`kill -9` of any process, but not a loss of power."""

    POWER_LOSS = 2
    """A loss of power of the machine: the write was synced to the disk before it was acknowledged."""

    MACHINE_LOSS = 3
    """The loss of any minority of the machines: a majority synced the write before it was acknowledged."""


class SharingScope(_Ordered):
    """How far apart the clients of one engine may be."""

    PROCESS = 1
    MACHINE = 2
    NETWORK = 3
