"""Lists unfinished tasks and the source lines on which they wait, for reports of deadlocks."""

import asyncio
from typing import Any

from ..errors import is_of_program

# The original, because on hosts `asyncio.all_tasks` returns only the tasks of the host.
_all_tasks = asyncio.all_tasks


def pending_tasks(loop: asyncio.AbstractEventLoop) -> list[asyncio.Task[Any]]:
    """Return the tasks that have not ended, in an order that is the same in every run."""
    return sorted(_all_tasks(loop), key=hash)


def describe_task(task: asyncio.Task[Any]) -> str:
    """Return one line: where the task runs, its name, and the line on which it waits."""
    scope = getattr(task, "scope", None)
    coroutine = task.get_coro()
    where = _waits_at(coroutine)
    what = getattr(coroutine, "__qualname__", repr(coroutine))
    return f"  {scope.name if scope is not None else '?'}: {task.get_name()} {what} at {where}"


def _waits_at(coroutine: object) -> str:
    """Return the innermost source line on which a coroutine waits, in user code or an installed library."""
    where = "an unknown place"
    while coroutine is not None:
        frame = getattr(coroutine, "cr_frame", None) or getattr(coroutine, "gi_frame", None)
        if frame is not None and (where == "an unknown place" or is_of_program(frame)):
            where = f"{frame.f_code.co_filename}:{frame.f_lineno} in {frame.f_code.co_name}"
        coroutine = getattr(coroutine, "cr_await", None) or getattr(coroutine, "gi_yieldfrom", None)
    return where


def describe_waiting(loop: asyncio.AbstractEventLoop) -> str:
    """Return a line for each waiting task, up to 50, leaving out ended, paused and slowed processes."""
    lines = [
        describe_task(task)
        for task in pending_tasks(loop)
        if getattr(getattr(task, "scope", None), "gate", None) is None
    ]
    return "\n".join(lines[:50]) or "  none but the one that runs the loop"
