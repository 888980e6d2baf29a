"""Locks, semaphores and leader elections, for work that several nodes must not do at the same time.

In a distributed system, a lock is really a lease: a holder that is paused for too long loses the lock without
noticing. Every lease therefore has a fencing token that only increases, and a write that passes `fence=lease`
is refused once the lease has ended.

All of these primitives use the same mechanism, a queue of requests in the Store. Start with
`lock_machine.py`, which decides who holds a lock, and then `queueing.py`, which reads and writes the queue.
`locks.py` and `election.py` are the API that applications use.
"""

from .coordination import Coordination
from .election import Election, Leader
from .leaders import LeaderFunction
from .lease import Lease
from .locks import Lock, ReadWriteLock, Semaphore

__all__ = [
    "Coordination",
    "Election",
    "Leader",
    "LeaderFunction",
    "Lease",
    "Lock",
    "ReadWriteLock",
    "Semaphore",
]
