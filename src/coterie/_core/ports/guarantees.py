"""The levels that describe what an engine guarantees and what a declaration requires.

The consistency levels follow Viotti and Vukolić, "Consistency in Non-Transactional Distributed Storage
Systems" (2016).
"""

import enum


class _Ordered(enum.IntEnum):
    def __str__(self) -> str:
        return self.name.lower().replace("_", " ")


class Consistency(_Ordered):
    """The consistency levels of reads, weakest first."""

    EVENTUAL = 1
    """A read may be stale. When there are no new writes, all replicas converge."""

    SEQUENTIAL = 2
    """All clients see writes in one order, which preserves each client's own order. A read may be stale."""

    LINEARIZABLE = 3
    """A read returns the latest acknowledged write, as if there were only one copy of the data."""


class Durability(_Ordered):
    """The failures that an acknowledged write survives, weakest level first."""

    NONE = 0
    """The write survives no failure: it exists only in the memory of one process."""

    PROCESS_CRASH = 1
    """The write survives `kill -9` of any process, but not a power loss."""

    POWER_LOSS = 2
    """The write survives a power loss: it was synced to disk before it was acknowledged."""

    MACHINE_LOSS = 3
    """The write survives the loss of any minority of the machines: a majority synced it before the ack."""


class SharingScope(_Ordered):
    """How widely an engine can be shared: within a process, on one machine, or across a network."""

    PROCESS = 1
    MACHINE = 2
    NETWORK = 3
