"""Support for synchronous code: plain functions that a node runs on threads, and blocking handles.

Handles are implemented only once, as async code. A thread that uses `.sync` sends each call through a
`Portal` to a task on the node's event loop, which performs the call on the thread's behalf. So a thread gets
exactly the same journal, locks, deadlines and errors as a coroutine would.

Read `portal` first. `blocking` implements `.sync`, `plain` runs plain functions on threads, `presence` lets a
thread find or connect to a running app, `forwarding` lets async code on other event loops do the same, and
`misuse` guards against a forgotten `.sync`. `hooks` and `framework` hold what the application and its web
framework add to each call.
"""

from .blocking import Blocking, BlockingApp, Synchronous, blocking, blocking_type, on_own_loop, unwrapped
from .misuse import require_event_loop
from .plain import as_async, in_thread, is_async, is_plain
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
    "has_loop",
    "in_thread",
    "is_async",
    "is_plain",
    "on_own_loop",
    "require_event_loop",
    "unwrapped",
]
