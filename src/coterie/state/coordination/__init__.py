"""Coordination: work that several nodes must not do at the same time, by means of the Store.

A lock of a distributed system is a lease: a holder that is paused for too long loses it without noticing. So
every lease has a token that only rises, and a write that names the lease is refused once the lease is over.
"""

from .barrier import Barrier
from .block import CoordinationBlock
from .coordination import Coordination
from .election import Election, Leader
from .leaders import LeaderFunction
from .lease import Lease
from .locks import Lock, ReadWriteLock, Semaphore
from .sequence import Sequence
from .settings import Settings, SettingsVersion

__all__ = [
    "Barrier",
    "Coordination",
    "CoordinationBlock",
    "Election",
    "Leader",
    "LeaderFunction",
    "Lease",
    "Lock",
    "ReadWriteLock",
    "Semaphore",
    "Sequence",
    "Settings",
    "SettingsVersion",
]
