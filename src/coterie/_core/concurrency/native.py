"""Threads of the operating system, even where gevent has replaced them with greenlets.

asyncio keeps the running loop for each real thread. So if a greenlet ran a connection's loop, all other
greenlets would seem to run on that loop. gevent's locks work across real threads, but its queues and its
default selector do not.
"""

import _thread
import asyncio
import selectors
import sys
import threading
import time
from collections.abc import Callable
from contextvars import Context
from typing import cast

_POLL_S = 0.005
_STEADY = getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC)
"""The clock behind `time.monotonic`."""


def is_under_gevent() -> bool:
    """Return whether gevent has replaced threads with greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def unpatched[T](module: str, name: str, usual: T) -> T:
    """Return `usual`, or under gevent, what that name in the standard library was before."""
    if is_under_gevent():
        return cast("T", sys.modules["gevent.monkey"].get_original(module, name))
    return usual


def start_thread(function: Callable[[], object], name: str) -> Callable[[], object]:
    """Call `function` on a new daemon thread. Return a function that waits for its end."""
    if not is_under_gevent():
        thread = threading.Thread(target=function, name=name, daemon=True)
        Context().run(thread.start)  # It belongs to no attempt.
        return thread.join
    ended = unpatched("_thread", "allocate_lock", _thread.allocate_lock)()
    ended.acquire()

    def run() -> None:
        try:
            function()
        finally:
            # Python crashes if it exits while a thread is in its hub, so `join` has to wait for this.
            sys.modules["gevent"].get_hub().destroy(destroy_loop=True)
            ended.release()

    def join() -> None:
        while ended.locked():
            sys.modules["gevent"].sleep(_POLL_S)

    unpatched("_thread", "start_new_thread", _thread.start_new_thread)(run, ())
    return join


class _SteadyLoop(asyncio.SelectorEventLoop):
    """A loop whose timers fire even while a test has frozen `time.monotonic`, as freezegun does."""

    def time(self) -> float:
        return time.clock_gettime(_STEADY)


def new_loop(usual: Callable[[], asyncio.AbstractEventLoop]) -> asyncio.AbstractEventLoop:
    """Return an event loop that another thread can run."""
    if is_under_gevent():
        return _SteadyLoop(selectors.SelectSelector())
    loop = usual()
    if type(loop) is not asyncio.SelectorEventLoop:  # Such as the simulator's, which has its own clock.
        return loop
    loop.close()
    return _SteadyLoop()
