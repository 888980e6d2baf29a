"""Synchronous code: plain functions that a node runs on threads, and handles that block.

Both go through a `Portal`. It lets a task on the node's loop do what a thread asks for. So a thread gets
exactly what a coroutine would: the same journal, locks, deadlines and errors.
"""

from .blocking import Blocking, BlockingApp, Synchronous, blocking, blocking_type, on_own_loop, unwrapped
from .misuse import follow_threads, on_a_loop
from .plain import as_async, counts_as_async, in_thread, is_async, is_plain
from .portal import has_loop
from .presence import Presence

__all__ = [
    "Blocking",
    "BlockingApp",
    "Presence",
    "Synchronous",
    "as_async",
    "blocking",
    "blocking_type",
    "counts_as_async",
    "follow_threads",
    "has_loop",
    "in_thread",
    "is_async",
    "is_plain",
    "on_a_loop",
    "on_own_loop",
    "unwrapped",
]
