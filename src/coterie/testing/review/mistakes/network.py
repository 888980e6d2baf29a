"""Calls that treat the network as reliable: without a timeout, or repeated at once and without an end."""

import ast
import itertools
from collections.abc import Iterator

from ..findings import DesignFinding
from ..program import ReviewedProgram, Use, catches_outages, place_of
from ..source import Code, library_of

_WAIT_FOREVER = {
    "requests": {"delete", "get", "head", "patch", "post", "put", "request"},
    "urllib": {"urlopen"},
    "socket": {"create_connection"},
}
"""Well-known functions that have no timeout unless they are given one."""
_MANY_ATTEMPTS = 10


def calls_without_timeouts(program: ReviewedProgram) -> Iterator[DesignFinding]:
    """Yield each `requests`, `urlopen` or `create_connection` call that has no timeout."""
    for part, use in program.uses():
        if getattr(use.target, "__name__", "") not in _WAIT_FOREVER.get(library_of(use.target), ()):
            continue
        is_limited = len(use.call.args) > 2 or any(
            each.arg in {"timeout", None} for each in use.call.keywords
        )
        if not is_limited and use.function is use.call.func:
            problem = f"{part} calls {ast.unparse(use.function)} without a timeout, and so may wait forever"
            yield DesignFinding("no-timeout", use.place, problem, "pass timeout=")


def retry_loops(program: ReviewedProgram) -> Iterator[DesignFinding]:
    """Yield each loop that catches the failure of a call, and repeats it many times without a pause."""
    for part, use in program.uses():
        for inner, loop in itertools.pairwise(use.around):
            if isinstance(inner, ast.Try) and _is_long(use.code, loop) and _repeats(use, inner, loop):
                problem = (
                    f"{part} retries {ast.unparse(use.function)} without a backoff, which worsens an outage"
                )
                remedy = "leave retries to a Policy or a Guard, which have a backoff and a budget"
                yield DesignFinding("retry-storm", place_of(use.code, loop), problem, remedy, (use.place,))


def _is_long(code: Code, loop: ast.AST) -> bool:
    match loop:
        case ast.For(iter=ast.Call(func=function, args=[count])) if code.value_of(function) is range:
            attempts = code.value_of(count)
            return isinstance(attempts, int) and attempts >= _MANY_ATTEMPTS
        case ast.For(iter=ast.Call(func=function)):
            return code.value_of(function) is itertools.count
    return isinstance(loop, ast.While)


def _repeats(use: Use, attempt: ast.Try, loop: ast.AST) -> bool:
    """Return whether a loop retries a failed remote call without sleeping, and exits on success."""
    is_remote = use.callee or library_of(use.target) in {"aiohttp", "httpx", *_WAIT_FOREVER}
    if not is_remote or not any(use.call in ast.walk(each) for each in attempt.body):
        return False
    calls = (each for each in ast.walk(loop) if isinstance(each, ast.Call))
    pauses = any(getattr(use.code.value_of(each.func), "__name__", "") == "sleep" for each in calls)
    ends = any(isinstance(each, (ast.Return, ast.Break)) for each in ast.walk(loop))
    goes_on = any(
        not isinstance(each.body[-1], (ast.Raise, ast.Return, ast.Break))
        and (not use.callee or catches_outages(use.code, each.type))
        for each in attempt.handlers
    )
    return ends and goes_on and not pauses
