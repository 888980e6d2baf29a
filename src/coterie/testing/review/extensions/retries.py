"""Finds retries that multiply along a chain of calls (retry amplification).

A chain is reported only if the program itself has added or raised a level of retries. The default policy
alone is harmless, because its retry budget adds only a tenth to the calls. The attempts of a step or a
handler do not count, since those wait for an outage to end.
"""

import ast
import math
from collections.abc import Iterator
from typing import NamedTuple

from coterie.services.resilience import Guard, Policy
from coterie.services.resilience.retry import CALL_ATTEMPTS

from ..findings import DesignFinding
from ..program import Part, Place, ReviewedProgram, Use, catches_outages, place_of


class _RetryLevel(NamedTuple):
    attempts: int
    what: str
    place: Place
    is_explicit: bool = True
    """Whether the program configured these retries itself, beyond the default policy."""


def multiplied_retries(program: ReviewedProgram) -> Iterator[DesignFinding]:
    """Yield a finding at the last call of each call chain that retries at two or more levels."""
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


def _worst_chains(program: ReviewedProgram) -> dict[Place, list[_RetryLevel]]:
    """Return, for each call site under nested retries, the retry levels that give the most attempts."""
    above = {part: _caller_retries(part) for part in program.parts}
    worst: dict[Place, list[_RetryLevel]] = {}
    pending = [(part, levels, {part}) for part, levels in above.items()]
    for part, outer, passed in pending:
        for use in (each for each in part.uses if each.callee):
            around = [*outer, *_explicit_retries(part, use)]
            levels = [*around, *_policy_retries(use)]
            if len(levels) > max(len(outer), 1) and any(each.is_explicit for each in levels):
                worst[use.place] = max(worst.get(use.place, []), levels, key=_product)
            called = program.methods.get(use.callee.method.target) if use.callee else None
            if called and called not in passed:
                inherited = levels if called.is_retried else around
                if _product(inherited) > _product(above[called]):
                    above[called] = inherited
                    pending.append((called, inherited, passed | {called}))
    return worst


def _caller_retries(part: Part) -> list[_RetryLevel]:
    """Return the retries that callers outside the app apply to a method, if they exceed the default."""
    if not part.is_retried or part.attempts <= CALL_ATTEMPTS:
        return []
    return [_RetryLevel(part.attempts, f"the policy of {part}", place_of(part.codes[0], part.codes[0].node))]


def _policy_retries(use: Use) -> Iterator[_RetryLevel]:
    callee = use.callee
    if callee and callee.attempts > 1:
        attempts = callee.attempts
        what = f"the policy of {callee.method.target}"
        if callee.runs != "here":
            yield _RetryLevel(attempts, what, use.place, attempts > CALL_ATTEMPTS)
        elif attempts > CALL_ATTEMPTS:  # Either it has no effect, or it multiplies.
            yield _RetryLevel(attempts, f"{what} (once that runs in another process)", use.place)


def _explicit_retries(part: Part, use: Use) -> Iterator[_RetryLevel]:
    """Yield the loops and guards that the program has put around a call, outermost first."""
    if part.is_retried and not part.is_repeatable:
        return  # The first outage ends the attempt, and the calls after it are not made.
    for each in reversed(use.chain()):
        if each.function is not each.call.func:  # The call that passes the function on has them.
            continue
        decorators = (node for d in getattr(each.code.node, "decorator_list", ()) for node in ast.walk(d))
        for guard in (*map(each.code.value_of, decorators), each.handle):
            if isinstance(guard, Guard) and attempts_of(guard.policy) > 1:
                yield _RetryLevel(attempts_of(guard.policy), "a Guard", each.place)
        for loop in reversed(each.around):
            if not isinstance(loop, ast.For):
                continue
            attempts = _attempts_of_loop(each, loop)
            if attempts > 1:
                yield _RetryLevel(attempts, "a loop", place_of(each.code, loop))


def _attempts_of_loop(use: Use, loop: ast.For) -> int:
    """Return N for `for _ in range(N): try: return call() except Unavailable: ...`, and otherwise 1."""
    code = use.code
    inside = use.around[: use.around.index(loop)]
    tries = [each for each in inside if isinstance(each, ast.Try) and each in loop.body]
    if not tries or any(isinstance(each, ast.ExceptHandler) for each in inside):
        return 1
    leaves = any(
        isinstance(each, (ast.Return, ast.Break)) for each in (*tries[0].body, *tries[0].orelse, *loop.body)
    )
    goes_on = any(
        catches_outages(code, each.type) and not isinstance(each.body[-1], (ast.Raise, ast.Return, ast.Break))
        for each in tries[0].handlers
    )
    match loop.iter:
        case ast.Call(func=function, args=given) if leaves and goes_on and code.value_of(function) is range:
            bounds = [value for value in map(code.value_of, given) if isinstance(value, int)]
            if len(bounds) == len(given) and len(given) in {1, 2}:
                return len(range(*bounds))
    return 1


def attempts_of(policy: Policy) -> int:
    """Return how often a policy tries a call at most."""
    if policy.retry is None:
        return 1
    return policy.retry.attempts or CALL_ATTEMPTS


def _product(levels: list[_RetryLevel]) -> int:
    return math.prod(each.attempts for each in levels)
