"""Decorators that set a service method's idempotency, caching, policy, concurrency limit and priority."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any, overload

from coterie._core.no_effect import refuse_option
from coterie._core.ranges import DAY_S, Range, check_choice, in_seconds
from coterie.errors import InvalidConfiguration

from .resilience import Policy, Priority, QueueConfig
from .resilience.policy import DEFAULT_POLICY
from .spec import MethodSpec, ServiceSpec, admission_of


@overload
def idempotent[F: Callable[..., object]](function: F) -> F: ...
@overload
def idempotent[F: Callable[..., object]](
    *, by_nature: bool = False, repeatable: bool = False
) -> Callable[[F], F]: ...
def idempotent(function: Any = None, *, by_nature: bool = False, repeatable: bool = False) -> Any:
    """Declare that a service method is safe to call again, so that its policy may retry it.

    Each call has an idempotency key, which is random unless the caller sets it with `idempotency_key`. All
    calls with the same key take effect once and receive the first call's reply, which is retained in the
    Store.

    Args:
        function: The method.
        by_nature: For a method that only reads, or that sets a value. It is simply called again, and no reply
            is stored.
        repeatable: Store the reply, but keep no journal. If the method is interrupted, it runs again from the
            top and repeats all of its side effects.
    """

    def mark[F: Callable[..., object]](function: F) -> F:
        if by_nature and repeatable:
            where = f"on {function.__qualname__}, which is idempotent by nature"
            refuse_option("repeatable=", where, hint="remove it")
        if by_nature:
            kind = "by nature"
        elif repeatable:
            kind = "repeatable"
        else:
            kind = "kept"
        function.__coterie_idempotent__ = kind  # type: ignore[attr-defined]
        return function

    return mark if function is None else mark(function)


def cacheable[F: Callable[..., object]](*, max_age_s: int | timedelta) -> Callable[[F], F]:
    """Serve a method at `GET /Service/method?name=value`, and let HTTP caches store it for `max_age_s`.

    During a GET request, the method and everything that it calls may only read. Shared caches may store the
    response only if the request has no credential. Coterie itself caches nothing: every request that reaches
    a node runs the method.

    The method must take only scalar arguments. It must not be a stream, and must not store its replies
    (`@idempotent`).
    """
    seconds = in_seconds(max_age_s)
    if isinstance(seconds, float) and seconds.is_integer():
        seconds = int(seconds)  # `Cache-Control` has no fractions.
    Range(1, 365 * DAY_S).whole("max_age_s of @cacheable", seconds)

    def decorate(function: F) -> F:
        function.__coterie_max_age_s__ = seconds  # type: ignore[attr-defined]
        return function

    return decorate


def policy[F: Callable[..., object]](policy: Policy) -> Callable[[F], F]:
    """Give a service method its own policy."""
    if not isinstance(policy, Policy):
        raise InvalidConfiguration(
            f"@policy requires a Policy, got {policy!r}", hint="write it as @policy(Policy(timeout_s=2.0))"
        )

    def decorate(function: F) -> F:
        function.__coterie_policy__ = policy  # type: ignore[attr-defined]
        return function

    return decorate


def policy_of(spec: ServiceSpec, method: MethodSpec, *, client: Policy | None, app: Policy | None) -> Policy:
    """Return the most specific policy for calls to `method`. Policies are never merged."""
    return client or method.policy or spec.policy or app or DEFAULT_POLICY


def limit[F: Callable[..., object]](at_once: int, *, queue: QueueConfig | None = None) -> Callable[[F], F]:
    """Limit how many calls to a service method one node handles concurrently.

    The service's own limit, if it has one, also applies.

    Args:
        at_once: The most calls in flight.
        queue: How excess calls wait. Those that do not fit or wait too long are rejected with `Overloaded`.
    """
    admission = admission_of("a method", at_once, queue)

    def decorate(function: F) -> F:
        function.__coterie_admission__ = admission  # type: ignore[attr-defined]
        return function

    return decorate


def priority[F: Callable[..., object]](level: Priority) -> Callable[[F], F]:
    """Set the priority, from 0 (highest) to 3, of a method's calls while they queue for a limit."""
    check_choice("a priority", level, (0, 1, 2, 3))

    def decorate(function: F) -> F:
        function.__coterie_priority__ = level  # type: ignore[attr-defined]
        return function

    return decorate
