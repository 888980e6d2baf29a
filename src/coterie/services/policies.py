"""The decorators that say how a method may be called, and the choice of its policy."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar, overload

from coterie.errors import InvalidConfiguration
from coterie.lowlevel import DAY_S, Range

from .resilience import Policy
from .spec import MethodSpec, ServiceSpec

__all__ = ["cacheable", "idempotent", "policy", "policy_of"]

F = TypeVar("F", bound=Callable[..., Any])

_DEFAULT = Policy()


@overload
def idempotent(function: F) -> F: ...
@overload
def idempotent(*, by_nature: bool = False, repeatable: bool = False) -> Callable[[F], F]: ...
def idempotent(function: Any = None, *, by_nature: bool = False, repeatable: bool = False) -> Any:
    """Declare that a service's method can be called again without harm, so that its policy may retry it.

    Each call has an idempotency key, a random one unless the caller sets it (`idempotency_key`). All calls
    with the same key have one effect and get the first reply, which is kept in the Store.

    A method that only reads, or that sets a value, is idempotent `by_nature`: it is simply called again, and
    no reply is kept. One that is `repeatable` keeps its reply, but no journal: if it is interrupted, it runs
    again from the top, with all its effects.
    """

    def mark(function: F) -> F:
        function.__coterie_idempotent__ = "by nature" if by_nature else "repeatable" if repeatable else "kept"  # type: ignore[attr-defined]
        return function

    return mark if function is None else mark(function)


def cacheable(*, max_age_s: int) -> Callable[[F], F]:
    """Let a method answer `GET /Service/method?name=value`, and HTTP caches keep its result for `max_age_s`.

    Within a GET, the method and all that it calls may only read. Caches may share the answer only if the
    request has no credential. Coterie itself keeps nothing: each call that reaches it is run.

    The method must take only scalars, and must neither be a stream nor keep its replies (`@idempotent`).
    """
    Range(1, 365 * DAY_S).whole("max_age_s of @cacheable", max_age_s)

    def decorate(function: F) -> F:
        function.__coterie_max_age_s__ = max_age_s  # type: ignore[attr-defined]
        return function

    return decorate


def policy(policy: Policy) -> Callable[[F], F]:
    """Give a service's method a policy of its own."""
    if not isinstance(policy, Policy):
        raise InvalidConfiguration(
            f"@policy takes a Policy, not {policy!r}", hint="write it as @policy(Policy(timeout_s=2.0))"
        )

    def decorate(function: F) -> F:
        function.__coterie_policy__ = policy  # type: ignore[attr-defined]
        return function

    return decorate


def policy_of(spec: ServiceSpec, method: MethodSpec, *, client: Policy | None, app: Policy | None) -> Policy:
    """Return the policy for calls of `method`. The nearest one applies as a whole."""
    return client or method.policy or spec.policy or app or _DEFAULT
