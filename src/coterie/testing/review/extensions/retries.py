"""Retries that multiply along a chain of calls.

The default policy alone is no finding: its budget adds a tenth to the calls. Nor are the attempts of a step
or a handler, since those wait for an outage to end. A level counts if the program has added or raised it.
"""

from __future__ import annotations

import ast
import math
from collections.abc import Iterator
from typing import NamedTuple

from coterie import Retry
from coterie.services.resilience import Guard, Policy

from ..findings import DesignFinding
from ..program import Part, Place, ReviewedProgram, Use, catches_outages, place_of

__all__ = ["attempts_of", "multiplied_retries"]

_DEFAULT = Retry().attempts


class _Level(NamedTuple):
    attempts: int
    what: str
    place: Place
    is_chosen: bool = True
    """Whether the program has asked for it."""


def multiplied_retries(program: ReviewedProgram) -> Iterator[DesignFinding]:
    """Yield the end of each chain that has two levels of retries."""
    worst = _worst_chains(program)
    for place, levels in worst.items():
        if not any(len(other) > len(levels) and other[: len(levels)] == levels for other in worst.values()):
            shown = " x ".join(f"{each.attempts} by {each.what}" for each in levels)
            yield DesignFinding(
                "multiplied-retries",
                place,
                f"retries multiply to as many as {_product(levels)} attempts: {shown}",
                "retry at one level only, and give the others Policy(retry=None)",
                tuple(each.place for each in levels),
            )


def _worst_chains(program: ReviewedProgram) -> dict[Place, list[_Level]]:
    """Follow the calls from each part, and return the levels above those that are multiplied."""
    above = {part: _of_callers(part) for part in program.parts}
    worst: dict[Place, list[_Level]] = {}
    pending = [(part, levels, {part}) for part, levels in above.items()]
    for part, outer, passed in pending:
        for use in (each for each in part.uses if each.callee):
            around = [*outer, *_of_program(part, use)]
            levels = [*around, *_of_policy(use)]
            if len(levels) > max(len(outer), 1) and any(each.is_chosen for each in levels):
                worst[use.place] = max(worst.get(use.place, []), levels, key=_product)
            called = program.methods.get(use.callee.method.target) if use.callee else None
            if called and called not in passed:
                inherited = levels if called.is_retried else around
                if _product(inherited) > _product(above[called]):
                    above[called] = inherited
                    pending.append((called, inherited, passed | {called}))
    return worst


def _of_callers(part: Part) -> list[_Level]:
    """Return the level that a method has if it is called from outside of the app."""
    if not part.is_retried or (attempts := part.attempts) <= _DEFAULT:
        return []
    return [_Level(attempts, f"the policy of {part}", place_of(part.codes[0], part.codes[0].node))]


def _of_policy(use: Use) -> Iterator[_Level]:
    if (callee := use.callee) and (attempts := callee.attempts) > 1:
        what = f"the policy of {callee.method.target}"
        if callee.runs != "here":
            yield _Level(attempts, what, use.place, attempts > _DEFAULT)
        elif attempts > _DEFAULT:  # Either it has no effect, or it multiplies.
            yield _Level(attempts, f"{what} (once that runs in another process)", use.place)


def _of_program(part: Part, use: Use) -> Iterator[_Level]:
    """Yield the loops and guards that the program has put around a call, outermost first."""
    if part.is_retried and not part.is_repeatable:
        return  # The first outage ends the attempt, and the calls after it are not made.
    for each in reversed(use.chain()):
        if each.function is not each.call.func:  # The call that passes the function on has them.
            continue
        decorators = (node for d in getattr(each.code.node, "decorator_list", ()) for node in ast.walk(d))
        for guard in (*map(each.code.value_of, decorators), each.handle):
            if isinstance(guard, Guard) and attempts_of(guard.policy) > 1:
                yield _Level(attempts_of(guard.policy), "a Guard", each.place)
        for loop in reversed(each.around):
            if isinstance(loop, ast.For) and (attempts := _attempts_of_loop(each, loop)) > 1:
                yield _Level(attempts, "a loop", place_of(each.code, loop))


def _attempts_of_loop(use: Use, loop: ast.For) -> int:
    """Return N for `for _ in range(N): try: return call() except Unavailable: ...`, and otherwise 1."""
    code, inside = use.code, use.around[: use.around.index(loop)]
    tries = [each for each in inside if isinstance(each, ast.Try) and each in loop.body]
    if not tries or any(isinstance(each, ast.ExceptHandler) for each in inside):
        return 1
    leaves = any(
        isinstance(each, ast.Return | ast.Break) for each in (*tries[0].body, *tries[0].orelse, *loop.body)
    )
    goes_on = any(
        catches_outages(code, each.type) and not isinstance(each.body[-1], ast.Raise | ast.Return | ast.Break)
        for each in tries[0].handlers
    )
    match loop.iter:
        case ast.Call(func=function, args=given) if leaves and goes_on and code.value_of(function) is range:
            bounds = [value for each in given if isinstance(value := code.value_of(each), int)]
            return len(range(*bounds[:2])) if len(bounds) == len(given) in {1, 2} else 1
    return 1


def attempts_of(policy: Policy) -> int:
    """Return how often a policy tries a call at most."""
    return policy.retry.attempts if policy.retry else 1


def _product(levels: list[_Level]) -> int:
    return math.prod(each.attempts for each in levels)
