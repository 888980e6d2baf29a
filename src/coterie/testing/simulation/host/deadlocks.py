"""Finds the threads and tasks of a program that wait for a lock that nobody will ever release."""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager

from ..errors import is_own, own_place
from ..loop.threads import SimulatedThread
from .environment import Environment, LockWait
from .patches import Patches

_MIN_WAIT_S = 30.0
"""How long a lock wait must last to count as a deadlock. A shorter wait may still time out."""


def patch(patches: Patches) -> None:
    """Make each `asyncio.Lock` record the task that holds it."""
    patches.simulate(asyncio.Lock, {"acquire": _acquire, "release": _release})


@contextmanager
def waiting_for(here: Environment, waiter: object, lock: object) -> Generator[None]:
    """Note that a thread or a task waits for `lock`, whose attribute `holder` says who has it.

    Only the program's own waits count. Libraries also use locks as signals, which anybody may release.
    """
    caller = sys._getframe(3)
    if any(each is not None and is_own(each.f_code.co_filename) for each in (caller, caller.f_back)):
        here._lock_waits[waiter] = LockWait(lock, own_place(caller), here.loop.time())
    try:
        yield
    finally:
        here._lock_waits.pop(waiter, None)


def find_deadlock(here: Environment) -> list[str]:
    """Return the source locations of lock waits that form a cycle, or whose lock holder has ended."""
    before_s = here.loop.time() - _MIN_WAIT_S
    waits = {who: each for who, each in here._lock_waits.items() if each.since_s < before_s}
    for first in waits:
        chain: list[object] = []
        holder = first
        while holder in waits and holder not in chain:
            chain.append(holder)
            holder = getattr(waits[holder].lock, "holder", None)
        if holder in chain or _is_gone(holder):
            return [waits[each].place for each in chain]
    return []


def _is_gone(holder: object) -> bool:
    if isinstance(holder, SimulatedThread):
        return holder.has_ended or holder.is_idle
    return isinstance(holder, asyncio.Future) and holder.done()


async def _acquire(
    here: Environment, original: Callable[[asyncio.Lock], Awaitable[bool]], lock: asyncio.Lock
) -> bool:
    task = asyncio.current_task()
    with waiting_for(here, task, lock):
        await original(lock)
    vars(lock)["holder"] = task
    return True


def _release(_here: Environment, original: Callable[[asyncio.Lock], None], lock: asyncio.Lock) -> None:
    original(lock)
    vars(lock).pop("holder", None)
