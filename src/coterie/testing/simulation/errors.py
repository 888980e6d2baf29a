"""What a simulation raises, and where in a program it happened."""

from __future__ import annotations

import os
import sys
import sysconfig
import traceback
from functools import cache
from pathlib import Path
from types import FrameType

from coterie._core.concurrency.synchronous import portal
from coterie.errors import CoterieError, Outcome

from .loop.scope import running_loop

__all__ = [
    "BudgetExhausted",
    "Deadlock",
    "ProcessFailed",
    "Refused",
    "SimulationError",
    "is_of_program",
    "is_own",
    "os_error",
    "own_place",
    "refuse",
    "without_simulator",
]

_SIMULATOR = str(Path(__file__).parent)
_COTERIE = f"{Path(__file__).parents[2]}{os.sep}"
_SYNC = str(Path(__file__).parents[2] / "kernel" / "synchronous")
_STANDARD_LIBRARY = sysconfig.get_path("stdlib")


class SimulationError(CoterieError):
    """The root of what only a simulation raises."""

    code = "simulation"
    default_outcome = Outcome.NOT_APPLIED


class Deadlock(SimulationError):
    """Nothing is left to do while tasks still wait: no event can ever wake them."""

    code = "simulation_deadlock"


class BudgetExhausted(SimulationError):
    """The universe used more events, or more virtual time, than it was given."""

    code = "simulation_budget"


class Refused(SimulationError):
    """The program did something that cannot be simulated, or would differ from run to run.

    The message names what it was and the line of the program that did it.
    """

    code = "simulation_refused"


class ProcessFailed(SimulationError):
    """The main coroutine of a process ended with an exception."""

    code = "simulation_process_failed"


def refuse(what: str, hint: str) -> Refused:
    """Return the error to raise for `what`, naming the line that did it.

    The universe remembers it, so that a program that catches it does not pass for right.
    """
    places = ", from ".join(filter(None, dict.fromkeys((_call_site(), own_place()))))
    error = Refused(f"{what} cannot be simulated, at {places}", hint=hint)
    loop = running_loop()
    if loop is not None and loop.scope is not loop.world:
        loop.refusals.append(error)
    return error


def _call_site() -> str:
    """Return `file:line in function` of the innermost frame that is the program's own.

    Frames of the simulator and of the standard library are passed over; those of installed
    libraries are not, for it may be a library that does it.
    """
    frame: FrameType | None = sys._getframe(1)  # noqa: SLF001 - the way to a caller's line
    while frame is not None:
        if is_of_program(frame) and not frame.f_code.co_filename.startswith(_SYNC):
            return f"{frame.f_code.co_filename}:{frame.f_lineno} in {frame.f_code.co_name}"
        frame = frame.f_back
    return "an unknown place"


def is_of_program(frame: FrameType) -> bool:
    """Return whether a frame is neither the simulator's nor the standard library's."""
    name = frame.f_code.co_filename
    standard = name.startswith(_STANDARD_LIBRARY) and "site-packages" not in name
    return not name.startswith((_SIMULATOR, "<frozen")) and not standard


@cache
def is_own(file: str) -> bool:
    """Return whether a file is the program's own: not Coterie's, a library's or the standard library's."""
    is_installed = "site-packages" in file or "dist-packages" in file
    return not is_installed and not file.startswith((_COTERIE, _STANDARD_LIBRARY, "<"))


def own_place(frame: FrameType | None = None) -> str:
    """Return the program's own line that has led here, as `file:line in function`, or nothing.

    For what a thread has asked for with `.sync`, that is the line on which the thread waits.
    """
    frame = frame or sys._getframe(1)  # noqa: SLF001 - the way to a caller's line
    asked = False
    while frame is not None:
        code = frame.f_code
        if is_own(code.co_filename):
            return f"{code.co_filename}:{frame.f_lineno} in {code.co_name}"
        if not asked and (request := _request_of(frame)) is not None:
            frame, asked = _waiting_for(request), True
        else:
            frame = frame.f_back
    return ""


def _request_of(frame: FrameType) -> object:
    """Return the request that a frame of a `Portal` makes or answers, or None."""
    return frame.f_locals.get("request") if frame.f_code.co_filename == portal.__file__ else None


def _waiting_for(request: object) -> FrameType | None:
    """Return the frame in which another thread waits for the answer to `request`."""
    stacks = [traceback.walk_stack(top) for top in sys._current_frames().values()]  # noqa: SLF001 - no other way
    asking = (frame for stack in stacks for frame, _ in stack if frame.f_code.co_name == "_ask")
    return next((frame for frame in asking if _request_of(frame) is request), None)


def without_simulator(trace: str) -> str:
    """Return the text of a traceback without the frames of the simulator, unless there are no others."""
    kept: list[str] = []
    frames = skipping = 0
    for line in trace.splitlines():
        if line.startswith('  File "'):
            skipping = line.startswith(f'  File "{_SIMULATOR}')
            frames += not skipping
        elif not line.startswith("   "):
            skipping = 0
        if not skipping:
            kept.append(line)
    return "\n".join(kept) if frames else trace.rstrip()


def os_error(number: int, text: str = "") -> OSError:
    """Return the exception that the kernel's error `number` is in Python."""
    return OSError(number, text or os.strerror(number))
