"""Reports errors in the user's application, with Coterie's leading frames stripped from the traceback."""

import os
import sys
import traceback
from pathlib import Path

import click

from coterie._core.errors import CoterieError, Outcome
from coterie._core.system.imports import is_installed

# Frames in these folders lead from the command to the application. They are stripped only from the start of a
# traceback, so calls that the application itself makes are kept.
_OURS = (Path(__file__).resolve().parents[2], Path(click.__file__).resolve().parent)
_PYTHON = Path(os.__file__).resolve().parent


class ProgramError(CoterieError):
    """The application raised an undeclared exception. `trace` is the application's part of the traceback."""

    code = "program_error"

    def __init__(
        self, message: str, *, hint: str | None = None, outcome: Outcome | None = None, trace: str = ""
    ) -> None:
        super().__init__(message, hint=hint, outcome=outcome)
        self.trace = trace


def program_error(error: Exception, what: str, *, loading: bool = False) -> ProgramError | None:
    """Convert `error` to a `ProgramError`, or return None if it does not come from the application.

    `what` starts the message and says what failed. If `loading` is true, the application cannot have had an
    effect yet, so the outcome is `NOT_APPLIED`.
    """
    trace = traceback.TracebackException.from_exception(error)
    for part in _chain(trace):
        frames = list(part.stack)
        while frames and _is_framework_frame(frames[0].filename):
            del frames[0]
        part.stack = traceback.StackSummary.from_list(frames)
    if not trace.stack and not isinstance(error, SyntaxError):
        return None
    if not trace.stack:
        # A syntax error carries its own location, and has no calling frames to show.
        trace.stack = None  # type: ignore[assignment]
    name = type(error).__name__
    hint = None
    if isinstance(error, ModuleNotFoundError) and error.name:
        hint = f"install the package that provides the module {error.name!r} for {sys.executable}"
    return ProgramError(
        f"{what}: {name}: {error}" if str(error) else f"{what}: {name}",
        hint=hint,
        outcome=Outcome.NOT_APPLIED if loading else Outcome.UNKNOWN,
        trace="".join(trace.format()).rstrip(),
    )


def _is_framework_frame(filename: str) -> bool:
    if filename.startswith("<") or filename.endswith(".pyx"):
        return True  # The frozen import system, and uvloop.
    path = Path(filename).resolve()
    if any(path.is_relative_to(folder) for folder in _OURS):
        return True
    return path.is_relative_to(_PYTHON) and not is_installed(str(path))


def _chain(trace: traceback.TracebackException) -> list[traceback.TracebackException]:
    found = [trace]
    seen = {id(trace)}
    for part in found:
        for other in (part.__cause__, part.__context__, *(part.exceptions or ())):
            if other is not None and id(other) not in seen:
                seen.add(id(other))
                found.append(other)
    return found
