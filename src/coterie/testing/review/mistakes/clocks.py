"""Finds clocks and random numbers in the body of a workflow, which would make a replay diverge."""

import ast
import inspect
import secrets
from collections.abc import Iterator
from random import Random

from ..findings import DesignFinding
from ..program import ReviewedProgram
from ..source import Code, library_of

_CLOCKS = {
    "time": {"time", "time_ns", "monotonic", "monotonic_ns", "perf_counter", "perf_counter_ns"},
    "datetime": {"now", "utcnow", "today"},
    "django": {"now", "localdate"},
}
_UNIQUE = {
    "uuid": {"uuid1", "uuid4", "uuid6", "uuid7"},
    "secrets": {"token_bytes", "token_hex", "token_urlsafe"},
    "posix": {"urandom"},
}


def clocks_in_workflows(program: ReviewedProgram) -> Iterator[DesignFinding]:
    """Yield a finding for each clock read, random draw or direct service call in a workflow's body.

    Times and random values that are only logged are exempt.
    """
    for part, use in program.uses("workflow"):
        if use.callee:
            problem = f"the body of {part} calls {use.callee.method.target} directly, which parks the run"
            remedy = f"use step({ast.unparse(use.function)}, ...)"
            yield DesignFinding("unrepeatable-workflow", use.place, problem, remedy)
        is_clock = _is_among(use.target, _CLOCKS)
        is_random = isinstance(use.handle, Random) or use.target is secrets.randbelow
        if not (is_clock or is_random or is_unique(use.target)):
            continue
        if not any(_is_only_logged(each.code, each.call) for each in use.chain()):
            yield DesignFinding(
                "unrepeatable-workflow",
                use.place,
                f"the body of {part} calls {ast.unparse(use.function)}(), and a replay gets another value",
                "use coterie.now()" if is_clock else "compute the value in a step, and return it",
            )


def is_wall_clock(function: object) -> bool:
    """Return whether a function returns the time of day."""
    if not _is_among(function, _CLOCKS):
        return False
    return getattr(function, "__name__", "") in {"now", "time", "time_ns", "utcnow"}


def is_unique(function: object) -> bool:
    """Return whether a function generates a new unique value in each call, as `uuid4` does."""
    return _is_among(function, _UNIQUE)


def _is_among(function: object, names: dict[str, set[str]]) -> bool:
    return inspect.isroutine(function) and function.__name__ in names.get(library_of(function), ())


def _is_only_logged(code: Code, node: ast.AST, through: frozenset[str] = frozenset()) -> bool:
    """Return whether an expression's value is only logged. `through` has the variables already followed."""
    for each in code.nodes[node]:
        match each:
            case ast.Call(func=function):
                called = code.value_of(function)
                if called is print or library_of(called) == "logging":
                    return True
                if library_of(called) != "builtins" and called is not None:
                    return False
            case ast.Assign(targets=[ast.Name(id=name)]) if name not in through:
                mentions = (n for n in ast.walk(code.node) if isinstance(n, ast.Name) and n.id == name)
                reads = (n for n in mentions if isinstance(n.ctx, ast.Load))
                return all(n in code.nodes and _is_only_logged(code, n, through | {name}) for n in reads)
            case ast.stmt():
                return False
    return False
