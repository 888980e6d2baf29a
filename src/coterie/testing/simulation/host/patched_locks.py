"""Locks and queues that block in virtual time. The other primitives of `threading` are built on these.

Outside of a simulation they behave as the real ones do, so they can be in place before a program is imported.
"""

import asyncio
import queue
import threading
from _thread import RLock as _RealRLock
from _thread import allocate_lock as _real_lock
from _thread import get_ident
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

from ..loop.threads import SimulatedThread, running_thread, wait_until
from .deadlocks import waiting_for
from .environment import Environment
from .patches import Patches, current_environment


def patch(patches: Patches) -> None:
    """Replace `threading.Lock`, `threading.RLock` and `queue.SimpleQueue`. Existing objects are unchanged."""
    if threading.RLock is not RLock:  # type: ignore[comparison-overlap]
        patches.replace(threading, "RLock", lambda _: RLock)
        patches.replace(queue, "SimpleQueue", lambda _: _SimpleQueue)
        for name in ("Lock", "_allocate_lock"):  # Not where they are imported by name: `import` uses them.
            patches.on_close(setattr, threading, name, getattr(threading, name))
            setattr(threading, name, SimulatedLock)


class _State:
    """The state of a `SimulatedLock` within one simulated process."""

    def __init__(self, here: Environment, *, is_reentrant: bool) -> None:
        self.holder: object = None
        """The thread or task that holds the lock."""
        self._here = here
        self._is_reentrant = is_reentrant
        self._owner = self._count = 0
        self._waiters: list[SimulatedThread] = []

    def acquire(self, blocking: bool, timeout: float) -> bool:
        me = running_thread() or asyncio.current_task()
        if self._count and not (self._is_reentrant and self._is_owned()):
            timeout_s = None if timeout < 0 else timeout
            if not blocking or timeout == 0:
                return False
            tracking = waiting_for(self._here, me, self) if timeout_s is None else nullcontext()
            with tracking:
                if not wait_until(lambda: not self._count, self._waiters, timeout_s, "waiting for a thread"):
                    return False
        self.holder = me
        self._owner = get_ident()
        self._count = self._count + 1
        return True

    def release(self) -> None:
        if not self._count or (self._is_reentrant and not self._is_owned()):
            raise RuntimeError("cannot release a lock that is not held")
        self._count -= 1
        if not self._count:
            self.holder = None
            if self._waiters:
                self._waiters[0].wake()

    def locked(self) -> bool:
        return self._count > 0

    def _is_owned(self) -> bool:
        return self._count > 0 and self._owner == get_ident()

    def _recursion_count(self) -> int:
        return self._count if self._is_owned() else 0

    def _release_save(self) -> int:
        count = self._count
        self._count = 1
        self.release()
        return count

    def _acquire_restore(self, count: int) -> None:
        self.acquire(True, -1)
        self._count = count


class SimulatedLock:
    """Replaces `threading.Lock`. Hosts share installed libraries, so each process gets a separate state.

    If the test's own code creates or uses a lock, the creator's state is used, so that tests can share events
    with hosts.
    """

    _is_reentrant = False

    def __init__(self) -> None:
        self.maker: Environment | None = current_environment()
        self._at_fork_reinit()

    def _at_fork_reinit(self) -> None:
        self._states: dict[int, Any] = {}

    def _state(self) -> Any:
        here = current_environment()
        maker = self.maker
        if here is not None and maker is not None and (here.is_world or maker.is_world):
            here = maker
        key = 0 if here is None else here.identity
        found = self._states.get(key)
        if found is None:
            real = _RealRLock if self._is_reentrant else _real_lock
            made = real() if here is None else _State(here, is_reentrant=self._is_reentrant)
            found = self._states.setdefault(key, made)
        return found

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        return bool(self._state().acquire(blocking, timeout))

    def release(self) -> None:
        self._state().release()

    def locked(self) -> bool:
        return bool(self._state().locked())

    __enter__ = acquire

    def __exit__(self, *_exc: object) -> None:
        self._state().release()


class RLock(SimulatedLock):
    """`threading.RLock`, with the methods that a `Condition` looks for."""

    _is_reentrant = True

    def __getattr__(self, name: str) -> Callable[..., object]:
        if name not in {"_is_owned", "_release_save", "_acquire_restore", "_recursion_count"}:
            raise AttributeError(name)

        def call(*args: object) -> object:
            return getattr(self._state(), name)(*args)  # Only now is the process known.

        return call


class _SimpleQueue(queue._PySimpleQueue):  # type: ignore[name-defined, misc]
    """Replaces `queue.SimpleQueue`, and marks a waiting thread as idle. Thread pools wait for work here."""

    def get(self, block: bool = True, timeout: float | None = None) -> object:
        thread = running_thread()
        if thread is None:
            return super().get(block, timeout)
        thread.is_idle = True
        try:
            return super().get(block, timeout)
        finally:
            thread.is_idle = False
