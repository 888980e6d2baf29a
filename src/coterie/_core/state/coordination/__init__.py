"""Coordination: work that several nodes must not do at the same time, by means of the Store.

A lock of a distributed system is a lease: a holder that is paused for too long loses it without noticing. So
every lease has a token that only rises, and a write that names the lease is refused once the lease is over.
"""

from .block import CoordinationBlock
from .coordination import Coordination
from .election import Election, Leader
from .leaders import LeaderFunction
from .lease import Lease
from .locks import Lock, ReadWriteLock, Semaphore

__all__ = [
    "Coordination",
    "CoordinationBlock",
    "Election",
    "Leader",
    "LeaderFunction",
    "Lease",
    "Lock",
    "ReadWriteLock",
    "Semaphore",
]
