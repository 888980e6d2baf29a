"""The policy of each method as its callers use it, with the state that its calls share."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from coterie import Retry
from coterie._core.ranges import Range
from coterie.errors import DeadlineExceeded, Outcome

from .outcomes import too_late
from .resilience import (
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
from .routing import Router
from .spec import MethodSpec, ServiceSpec

__all__ = ["MethodPlan", "Plans"]

T = TypeVar("T")

_MAX_S = 86400.0
"""The timeout of a call under a policy without one: every call has a deadline."""


class MethodPlan:
    """How one method is called."""

    __slots__ = (
        "attempt_timeout_s",
        "budget",
        "idempotent",
        "key_at",
        "late",
        "method",
        "plain",
        "retry",
        "router",
        "tell",
        "tells_attempts",
        "throttle",
        "timeout_s",
    )

    def __init__(
        self, method: MethodSpec, policy: Policy, router: Router, *, timeout_s: float | None = None
    ) -> None:
        self.method: MethodSpec = method
        self.router: Router = router
        self.timeout_s: float = timeout_s or policy.timeout_s or _MAX_S
        self.attempt_timeout_s: float = policy.attempt_timeout_s or _MAX_S
        self.retry: Retry | None = policy.retry
        self.idempotent: bool = method.idempotent
        """Whether an attempt with an unknown outcome may be repeated."""
        self.late: Callable[[], DeadlineExceeded] = partial(too_late, method, Outcome.UNKNOWN)
        self.budget: RetryBudget = RetryBudget()
        self.throttle: Throttle | None = None
        self.plain: bool = False
        """Whether a call to another node is nothing but one request, as long as that succeeds."""
        self.tell: Callable[..., None] = _tell_nobody
        self.tells_attempts: bool = False
        self.key_at: tuple[int, str] | None = None
        """Position and name of the parameter whose value the balancer gets as key."""

    def key(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str | None:
        """Return the key of a call, for balancers that send equal keys to one endpoint."""
        if self.key_at is None:
            return None
        index, name = self.key_at
        value = args[index] if index < len(args) else kwargs.get(name)
        return None if value is None else str(value)


class Plans:
    """Builds the plans of one service.

    Methods whose policies have a part in common share its state: one budget, one limit, one rate, and one
    breaker for each endpoint. `timeout_s` replaces the timeout of the policies. The listener gets events of
    attempts only with `attempts`, since they make each call slower. `deduplicated` says that the
    service recognises every repeated call, so that any may be retried.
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
            Range(above=0, most=_MAX_S).number("timeout_s of a client", timeout_s)
        self._spec = spec
        self._policy_of = policy_of
        self._timeout_s = timeout_s
        self._new_balancer = new_balancer
        self._key = key
        self._listener = listener
        self._attempts = attempts
        self._deduplicated = deduplicated
        self._shared: dict[Any, Any] = {}

    def build(self) -> dict[str, MethodPlan]:
        """Return the plan of each method by its name. An event loop must be running."""
        return {method.name: self._plan(method) for method in self._spec.methods.values()}

    def parts(self, kind: type[T]) -> list[T]:
        """Return the shared parts of one type, such as the routers."""
        return [part for part in self._shared.values() if isinstance(part, kind)]

    def _plan(self, method: MethodSpec) -> MethodPlan:
        policy = self._policy_of(method)
        router = self._share(("breaker", policy.breaker), lambda: self._router(policy))
        plan = MethodPlan(method, policy, router, timeout_s=self._timeout_s)
        plan.tell = partial(_tell, self._listener, method.target)
        plan.tells_attempts = self._attempts
        if policy.retry is not None:
            budget = policy.retry_budget
            plan.budget = self._share(budget, lambda: RetryBudget(budget))
        if policy.rate is not None or policy.limit is not None:
            plan.throttle = self._throttle(policy, plan)
        if self._deduplicated:
            plan.idempotent = True
        extras = (plan.throttle, policy.attempt_timeout_s, method.keeps_replies)
        plan.plain = not (any(extras) or self._deduplicated or self._attempts)
        if self._key is not None:
            names = [parameter.name for parameter in method.parameters]
            plan.key_at = (names.index(self._key), self._key) if self._key in names else None
        return plan

    def _throttle(self, policy: Policy, plan: MethodPlan) -> Throttle:
        name, rate, limit, queue = self._spec.name, policy.rate, policy.limit, policy.queue
        gcra = None if rate is None else self._share(rate, lambda: Gcra(rate))
        limiter = None
        if limit is not None:
            limiter = self._share((limit, queue), lambda: Limiter(limit, queue, name=name))
        return Throttle(name, gcra, limiter, plan.tell)

    def _router(self, policy: Policy) -> Router:
        listener, name = self._listener, self._spec.name

        def tell(kind: PolicyEventKind, target: str) -> None:
            listener(PolicyEvent(kind, name, target))

        return Router(policy.breaker, balancer=self._new_balancer(), tell=tell)

    def _share(self, key: Any, make: Callable[[], T]) -> T:
        if key not in self._shared:
            self._shared[key] = make()
        found: T = self._shared[key]
        return found


def _tell(
    listener: Listener,
    name: str,
    kind: PolicyEventKind,
    *,
    target: str = "",
    attempt: int = 0,
    detail: object = "",
) -> None:
    listener(PolicyEvent(kind, name, target, attempt, str(detail)))


def _tell_nobody(
    kind: PolicyEventKind, *, target: str = "", attempt: int = 0, detail: object = ""
) -> None: ...
