"""Turns each method's policy into run-time state: a router, a retry budget and a throttle."""

from collections.abc import Callable
from functools import partial
from typing import Any

from coterie import Retry
from coterie._core.ranges import Range
from coterie.errors import DeadlineExceeded, Outcome

from ..outcomes import too_late
from ..resilience import (
    Balancer,
    Gcra,
    Limiter,
    Listener,
    Policy,
    PolicyEvent,
    PolicyEventKind,
    RetryBudget,
    Throttle,
)
from ..resilience.policy import has_default_timeout
from ..spec import MethodSpec, ServiceSpec
from .routing import Router

MAX_TIMEOUT_S = 86400.0
"""The longest timeout of a call. It also applies if the policy has no timeout."""


class MethodPlan:
    """The timeouts, retry policy, router and throttle that one client uses for one method."""

    __slots__ = (
        "attempt_timeout_s",
        "budget",
        "emit",
        "emits_attempts",
        "has_default_timeout",
        "has_fast_path",
        "idempotent",
        "key_at",
        "late",
        "method",
        "retry",
        "router",
        "throttle",
        "timeout_s",
    )

    def __init__(
        self, method: MethodSpec, policy: Policy, router: Router, *, timeout_s: float | None = None
    ) -> None:
        self.method: MethodSpec = method
        self.router: Router = router
        self.timeout_s: float = float(timeout_s or policy.timeout_s or MAX_TIMEOUT_S)
        self.has_default_timeout: bool = timeout_s is None and has_default_timeout(policy)
        self.attempt_timeout_s: float = policy.attempt_timeout_s or MAX_TIMEOUT_S
        self.retry: Retry | None = policy.retry
        self.idempotent: bool = method.idempotent
        """Whether an attempt with an unknown outcome may be repeated."""
        self.late: Callable[[], DeadlineExceeded] = partial(too_late, method, Outcome.UNKNOWN)
        self.budget: RetryBudget = RetryBudget()
        self.throttle: Throttle | None = None
        self.has_fast_path: bool = False
        """Whether remote calls can skip throttling, per-attempt timeouts and events, and idempotency keys."""
        self.emit: Callable[..., None] = _discard_event
        self.emits_attempts: bool = False
        self.key_at: tuple[int, str] | None = None
        """The position and name of the parameter whose value is the load balancer's routing key."""

    def key(self, args: tuple[object, ...], kwargs: dict[str, object]) -> str | None:
        """Return the key of a call, for balancers that send equal keys to one endpoint."""
        if self.key_at is None:
            return None
        index, name = self.key_at
        value = args[index] if index < len(args) else kwargs.get(name)
        return None if value is None else str(value)


class Plans:
    """Builds a `MethodPlan` for each method of one service's client.

    Methods with equal settings share the corresponding retry budget, limiter, rate limit and circuit
    breakers. `timeout_s` overrides the policies' timeouts. The listener gets an event for each attempt only
    if `attempts` is set, because those events slow calls down. `deduplicated` means that the service
    deduplicates all calls, so any call may be retried.
    """

    def __init__(
        self,
        spec: ServiceSpec,
        policy_of: Callable[[MethodSpec], Policy],
        *,
        timeout_s: float | None,
        new_balancer: Callable[[], Balancer | None],
        key: str | None,
        listener: Listener,
        attempts: bool,
        deduplicated: bool,
    ) -> None:
        if timeout_s is not None:
            Range(above=0, most=MAX_TIMEOUT_S).number("timeout_s of a client", timeout_s)
        self._spec = spec
        self._policy_of = policy_of
        self._timeout_s = timeout_s
        self._new_balancer = new_balancer
        self._key = key
        self._listener = listener
        self._attempts = attempts
        self._deduplicated = deduplicated
        self._shared: dict[object, Any] = {}

    def build(self) -> dict[str, MethodPlan]:
        """Return the plan of each method by its name. An event loop must be running."""
        return {method.name: self._plan(method) for method in self._spec.methods.values()}

    def parts[T](self, kind: type[T]) -> list[T]:
        """Return the objects of type `kind`, such as routers or limiters, that the methods share."""
        return [part for part in self._shared.values() if isinstance(part, kind)]

    def _plan(self, method: MethodSpec) -> MethodPlan:
        policy = self._policy_of(method)
        router = self._share(("breaker", policy.breaker), lambda: self._router(policy))
        plan = MethodPlan(method, policy, router, timeout_s=self._timeout_s)
        plan.emit = partial(_emit, self._listener, method.target)
        plan.emits_attempts = self._attempts
        if policy.retry is not None:
            budget = policy.retry_budget
            plan.budget = self._share(budget, lambda: RetryBudget(budget))
        if policy.rate is not None or policy.limit is not None:
            plan.throttle = self._throttle(policy, plan)
        if self._deduplicated:
            plan.idempotent = True
        extras = (plan.throttle, policy.attempt_timeout_s, method.keeps_replies)
        plan.has_fast_path = not (any(extras) or self._deduplicated or self._attempts)
        if self._key is not None:
            names = [parameter.name for parameter in method.parameters]
            plan.key_at = (names.index(self._key), self._key) if self._key in names else None
        return plan

    def _throttle(self, policy: Policy, plan: MethodPlan) -> Throttle:
        name = self._spec.name
        rate = policy.rate
        limit = policy.limit
        queue = policy.queue
        gcra = None if rate is None else self._share(rate, lambda: Gcra(rate))
        limiter = None
        if limit is not None:
            limiter = self._share((limit, queue), lambda: Limiter(limit, queue, name=name))
        return Throttle(name, gcra, limiter, plan.emit)

    def _router(self, policy: Policy) -> Router:
        listener = self._listener
        name = self._spec.name

        def emit(kind: PolicyEventKind, target: str) -> None:
            listener(PolicyEvent(kind, name, target))

        return Router(policy.breaker, balancer=self._new_balancer(), emit=emit)

    def _share[T](self, key: object, make: Callable[[], T]) -> T:
        if key not in self._shared:
            self._shared[key] = make()
        found: T = self._shared[key]
        return found


def _emit(
    listener: Listener,
    name: str,
    kind: PolicyEventKind,
    *,
    target: str = "",
    attempt: int = 0,
    detail: object = "",
) -> None:
    listener(PolicyEvent(kind, name, target, attempt, str(detail)))


def _discard_event(
    kind: PolicyEventKind, *, target: str = "", attempt: int = 0, detail: object = ""
) -> None: ...
