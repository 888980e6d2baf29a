"""The errors of a simulation, and helpers that find the source location to blame for one."""

import os
import sys
import sysconfig
import traceback
from functools import cache
from pathlib import Path
from types import FrameType

from coterie._core.concurrency.synchronous import portal
from coterie._core.system.imports import is_installed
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
_SYNC = str(Path(__file__).parents[2] / "_core" / "concurrency" / "synchronous")
_STANDARD_LIBRARY = sysconfig.get_path("stdlib")


class SimulationError(CoterieError):
    """The base class of the errors that only a simulation raises."""

    code = "simulation"
    default_outcome = Outcome.NOT_APPLIED


class Deadlock(SimulationError):
    """Tasks are still waiting, but no callback, timer or packet is left that could wake them."""

    code = "simulation_deadlock"


class BudgetExhausted(SimulationError):
    """The simulation ran more callbacks, or used more virtual time, than its limit allows."""

    code = "simulation_budget"


class Refused(SimulationError):
    """The program did something that cannot be simulated, or would differ from run to run.

    The message names the operation and the source line that attempted it.
    """

    code = "simulation_refused"


class ProcessFailed(SimulationError):
    """The main coroutine of a process ended with an exception."""

    code = "simulation_process_failed"


def refuse(what: str, hint: str) -> Refused:
    """Return the error for the operation `what`, which cannot be simulated, with its source location.

    On a host the error is also recorded, so that the simulation fails even if the program catches it.
    """
    places = ", from ".join(filter(None, dict.fromkeys((_call_site(), own_place()))))
    error = Refused(f"{what} cannot be simulated, at {places}", hint=hint)
    loop = running_loop()
    if loop is not None and loop.scope is not loop.world:
        loop.refusals.append(error)
    return error


def _call_site() -> str:
    """Return `file:line in function` of the innermost frame outside the simulator and the standard library.

    Frames of installed libraries count, because a library may have attempted the refused operation.
    """
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if is_of_program(frame) and not frame.f_code.co_filename.startswith(_SYNC):
            return f"{frame.f_code.co_filename}:{frame.f_lineno} in {frame.f_code.co_name}"
        frame = frame.f_back
    return "an unknown place"


def is_of_program(frame: FrameType) -> bool:
    """Return whether a frame is neither the simulator's nor the standard library's."""
    name = frame.f_code.co_filename
    standard = name.startswith(_STANDARD_LIBRARY) and not is_installed(name)
    return not name.startswith((_SIMULATOR, "<frozen")) and not standard


@cache
def is_own(file: str) -> bool:
    """Return whether a file is the program's own: not Coterie's, a library's or the standard library's."""
    return not is_installed(file) and not file.startswith((_COTERIE, _STANDARD_LIBRARY, "<"))


def own_place(frame: FrameType | None = None) -> str:
    """Return the innermost line of user code on the stack as `file:line in function`, or an empty string.

    If the code serves a `.sync` call, the search continues on the stack of the calling thread.
    """
    frame = frame or sys._getframe(1)
    has_switched_threads = False
    while frame is not None:
        code = frame.f_code
        if is_own(code.co_filename):
            return f"{code.co_filename}:{frame.f_lineno} in {code.co_name}"
        request = None if has_switched_threads else _request_of(frame)
        if request is not None:
            frame = _waiting_for(request)
            has_switched_threads = True
        else:
            frame = frame.f_back
    return ""


def _request_of(frame: FrameType) -> object:
    """Return the `.sync` request that `frame` sends or serves, or None if it is not a frame of `Portal`."""
    if frame.f_code.co_filename == portal.__file__:
        return frame.f_locals.get("request")
    return None


def _waiting_for(request: object) -> FrameType | None:
    """Return the frame in which another thread waits for the answer to `request`."""
    stacks = [traceback.walk_stack(top) for top in sys._current_frames().values()]
    asking = (frame for stack in stacks for frame, _ in stack if frame.f_code.co_name == "_ask")
    return next((frame for frame in asking if _request_of(frame) is request), None)


def without_simulator(trace: str) -> str:
    """Return the text of a traceback without the frames of the simulator, unless there are no others."""
    kept: list[str] = []
    has_other_frames = False
    skipping = False
    for line in trace.splitlines():
        if line.startswith('  File "'):
            skipping = line.startswith(f'  File "{_SIMULATOR}')
            if not skipping:
                has_other_frames = True
        elif not line.startswith("   "):
            skipping = False
        if not skipping:
            kept.append(line)
    return "\n".join(kept) if has_other_frames else trace.rstrip()


def os_error(number: int, text: str = "") -> OSError:
    """Return the `OSError`, or its subclass, for the errno `number`."""
    return OSError(number, text or os.strerror(number))
