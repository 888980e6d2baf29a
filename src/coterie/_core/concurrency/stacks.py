"""Says where code is: on a thread, in a coroutine, or in a dump of `faulthandler`. It shows no values."""

import asyncio
import re
import sys
import sysconfig
import traceback
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

from ..ports.context import Isolated

_OWN = str(Path(__file__).parents[2])
_LIBRARIES = (*{sysconfig.get_path(each) for each in ("stdlib", "purelib", "platlib")}, _OWN, "<")
_MAX_FRAMES = 30
_MAX_DEPTH = 1000
_DUMPED = re.compile(r'File "(.*)", line (\d+) in (.*)')


class Frame(NamedTuple):
    """A line that is being executed."""

    file: str
    line: int
    function: str

    @property
    def is_of_the_app(self) -> bool:
        """Whether the line is neither Python's, nor Coterie's, nor that of an installed package."""
        return not self.file.startswith(_LIBRARIES)


type Stack = tuple[Frame, ...]
"""The outermost frame comes first. Empty if the stack could not be read."""


def _stack_of(frames: Iterable[Frame]) -> Stack:
    """Leave out what has called the application, and the middle of a deep stack."""
    stack = tuple(frames)
    stack = stack[next((at for at, frame in enumerate(stack) if frame.is_of_the_app), 0) :]
    if len(stack) <= _MAX_FRAMES:
        return stack
    return stack[: _MAX_FRAMES // 2] + stack[-_MAX_FRAMES // 2 :]


def _frame_of(frame: FrameType) -> Frame:
    return Frame(frame.f_code.co_filename, frame.f_lineno or 0, frame.f_code.co_name)


def stack_below(innermost: FrameType | None) -> Stack:
    """Return the stack that ends in a frame."""
    if innermost is None:
        return ()
    return _stack_of(reversed([_frame_of(frame) for frame, _ in traceback.walk_stack(innermost)]))


def stack_of_thread(thread: int) -> Stack:
    """Return the stack of the thread with this identifier."""
    return stack_below(sys._current_frames().get(thread))


def stack_of_task(task: asyncio.Task[Any]) -> Stack:
    """Return the chain of awaits of a suspended task. It goes on into a task for which that one waits."""
    frames: list[Frame] = []
    waiting: asyncio.Task[Any] | None = task
    while waiting is not None and len(frames) < _MAX_DEPTH:
        frames += _awaits_of(waiting.get_coro())
        waiting = _task_awaited_by(waiting)
    return _stack_of(frames)


def _awaits_of(awaitable: Any) -> Iterator[Frame]:
    while awaitable is not None:
        if isinstance(awaitable, Isolated):
            awaitable = awaitable.work
        frame = getattr(awaitable, "cr_frame", None) or getattr(awaitable, "gi_frame", None)
        if frame is None:
            return
        yield _frame_of(frame)
        awaitable = getattr(awaitable, "cr_await", None) or getattr(awaitable, "gi_yieldfrom", None)
        if frame.f_code.co_name == "resume" and frame.f_code.co_filename.startswith(_OWN):
            awaitable = frame.f_locals["work"]  # See `stepping.py`.


def _task_awaited_by(task: asyncio.Task[Any]) -> asyncio.Task[Any] | None:
    """Return the task that `task` awaits, or an unfinished one of its `gather`, `wait` or task group."""
    others = (
        each for each in asyncio.all_tasks() if task in (getattr(each, "_asyncio_awaited_by", ()) or ())
    )
    awaited = getattr(task, "_fut_waiter", None)
    if isinstance(awaited, asyncio.Task):
        return awaited
    return next(others, None) if _is_joining(task) else None


def _is_joining(task: asyncio.Task[Any]) -> bool:
    """Return whether a task may be waiting for others. Looking for those is costly."""
    *_, innermost = Frame("", 0, ""), *_awaits_of(task.get_coro())
    is_gathering = hasattr(getattr(task, "_fut_waiter", None), "_children")
    return is_gathering or innermost.function in {"_wait", "_aexit"}


def stack_in_dump(dump: str) -> Stack:
    """Return the stack in what `faulthandler` has written about one thread."""
    frames = [Frame(file, int(line), function) for file, line, function in _DUMPED.findall(dump)]
    return _stack_of(reversed(frames))


def place_of(stack: Stack) -> str:
    """Return the innermost line of the application, and the function of a library in which that waits."""
    of_the_app = [frame for frame in stack if frame.is_of_the_app]
    frames = dict.fromkeys([*of_the_app[-1:], *stack[-1:]])
    places = (f"{Path(frame.file).name}:{frame.line} in {frame.function}" for frame in frames)
    return ", inside ".join(places) or "a place that cannot be read"


def format_stack(stack: Stack) -> str:
    """Return a line for each frame, as in a traceback. Source code is left out, since it may hold secrets."""
    return "\n".join(f'  File "{frame.file}", line {frame.line}, in {frame.function}' for frame in stack)
