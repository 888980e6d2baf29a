"""Real threads that take turns: one runs at a time, and the loop decides which.

A thread ends its turn when it sleeps, or waits for a lock or a socket. Its next turn is an ordinary callback
in the scope of its process. So a pause holds it, and a kill drops it without running `finally`.
"""

import logging
import os
import threading
from _thread import allocate_lock, get_ident
from collections.abc import Callable
from contextvars import Context
from typing import Any

from ..errors import refuse
from .loop import PASS_S, VirtualLoop
from .scope import SCOPE, THREADS, ProcessScope, ScopedHandle, running_loop

# The frozen threads of earlier universes do not exist in a fork, so new threads get their numbers.
os.register_at_fork(after_in_child=THREADS.clear)


class SimulatedThread:
    """Schedules a real thread of the current process, so that it never runs at the same time as other code.

    The caller starts `thread`.
    """

    def __init__(self, loop: VirtualLoop, thread: threading.Thread, join: Callable[[], None]) -> None:
        self.loop: VirtualLoop = loop
        self.scope: ProcessScope = loop.scope
        self.number: int = loop.next_order()
        self.is_ready: bool = False
        """Whether the thread has been woken, and is waiting to be scheduled."""
        self.is_idle: bool = False
        """Whether the thread is waiting for work, so that it can be stopped when the simulation ends."""
        self.has_ended: bool = False
        self.joiners: list[SimulatedThread] = []
        self._name = thread.name
        self._run = thread.run
        self._join = join
        self._context = Context()
        self._context.run(SCOPE.set, self.scope)
        self._resumed = allocate_lock()
        self._yielded = allocate_lock()
        self._resumed.acquire()
        self._yielded.acquire()
        self._turn: ScopedHandle | None = None
        self.ident: int = 0
        self._is_dismissed = False
        vars(thread).update(run=self._main, _daemonic=True, simulated=self)
        loop.threads[self] = None
        self.wake()

    def _main(self) -> None:
        self._resumed.acquire()
        self.ident = get_ident()
        THREADS[self.ident] = self
        SCOPE.set(self.scope)
        try:
            self._run()
        except SystemExit:
            pass
        except BaseException as error:  # noqa: BLE001 - reported as an unhandled exception, as in `threading`
            self.loop.default_exception_handler({"message": f"Exception in {self._name}", "exception": error})
        finally:
            self.has_ended = True
            self._yielded.release()

    def wake(self) -> None:
        """Schedule this thread to run, unless it is already scheduled or has ended."""
        if not self.is_ready and not self.has_ended:
            self._cancel_turn()
            self.is_ready = True
            self._turn = self.loop.call_soon(self.take_turn, context=self._context)

    def take_turn(self) -> None:
        """Run this thread until it blocks or ends. The caller is blocked meanwhile."""
        self._cancel_turn()
        self.loop.has_turn = self
        self._resumed.release()
        self._yielded.acquire()
        if self.has_ended:
            self._join()  # Its thread-locals are freed before anything else runs.
            del THREADS[self.ident], self.loop.threads[self]
            for joiner in self.joiners:
                joiner.wake()
        self.loop.has_turn = None

    def _cancel_turn(self) -> None:
        if self._turn is not None:
            self._turn.cancel()
        self.is_ready = False
        self._turn = None

    def wait(self, timeout_s: float | None) -> None:
        """Block this thread until `wake` is called or `timeout_s` passes. Call it from the thread itself."""
        if self.has_ended:
            raise refuse("waiting in a finalizer", "close the object before its thread ends")
        if not self._is_dismissed:
            if timeout_s is not None and not self.is_ready:
                after_s = max(timeout_s, PASS_S)
                self._turn = self.loop.call_later(after_s, self.take_turn, context=self._context)
            self._yielded.release()
            self._resumed.acquire()
        if self._is_dismissed:
            raise SystemExit

    def dismiss(self) -> None:
        """Stop this thread, because the simulation has ended."""
        self._is_dismissed = True
        log = logging.getLogger("concurrent.futures")  # It would report the end of a worker.
        was_disabled = log.disabled
        log.disabled = True
        with self.loop.within(self.scope):
            self.take_turn()
        log.disabled = was_disabled


def running_thread() -> SimulatedThread | None:
    """Return the thread that this code runs in, or None on the loop and outside of any simulation."""
    thread: SimulatedThread | None = THREADS.get(get_ident())
    return thread


def wait_until(
    holds: Callable[[], object], waiters: list[SimulatedThread], timeout_s: float | None, what: str
) -> bool:
    """Block until `holds()` is true, or return False on timeout. Code that makes it true must wake `waiters`.

    The event loop cannot block. There, this runs the ready threads of the current process, and raises
    `Refused` for the operation `what` if that is not enough.
    """
    loop: Any = running_loop()
    thread = running_thread()
    end_s = None if timeout_s is None else loop.time() + timeout_s
    while not holds():
        if thread is None:
            ready = next((each for each in loop.threads if each.is_ready and each.scope is loop.scope), None)
            if ready is None:
                raise refuse(f"{what} on the event loop", "it would stop every host; use a thread")
            ready.take_turn()
            continue
        if end_s is not None and loop.time() >= end_s:
            return False
        waiters.append(thread)
        try:
            thread.wait(None if end_s is None else end_s - loop.time())
        finally:
            waiters.remove(thread)
    return True
