"""Which policy applies to a method, and where each of its values comes from.

One policy of the program applies as a whole: that of the client, else that of the method (`@policy`), of the
service, of the app, or the default. `coterie.toml` then replaces single values: first for all services
(`[policy]`), then for one (`[policy.Shop]`), then for one method (`[policy."Shop.buy"]`). `[policy]` does not
switch on a part that the program has switched off; the other tables do.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, TypeVar, overload

import msgspec

from ...errors import InvalidConfiguration
from ...ports.ranges import DAY_S, Range
from ..resilience import Policy
from .overrides import Sourced, check_tables, place
from .spec import MethodSpec, ServiceSpec

__all__ = ["Policies", "cacheable", "idempotent", "policy"]

F = TypeVar("F", bound=Callable[..., Any])

_DEFAULT = Policy()
_FIELDS = frozenset(Policy.__struct_fields__)


@overload
def idempotent(function: F) -> F: ...
@overload
def idempotent(*, by_nature: bool = False, repeatable: bool = False) -> Callable[[F], F]: ...
def idempotent(function: Any = None, *, by_nature: bool = False, repeatable: bool = False) -> Any:
    """Declare that a service's method can be called again without harm, so that its policy may retry it.

    Each call has an idempotency key, a random one unless the caller sets it (`idempotency_key`). All calls
    with the same key have one effect and get the first reply, which is kept in the Store.

    A method that only reads, or that sets a value, is idempotent `by_nature`: it is simply called again, no
    reply is kept, and it may be hedged. One that is `repeatable` keeps its reply, but no journal: if it is
    interrupted, it runs again from the top, with all its effects.
    """

    def mark(function: F) -> F:
        function.__coterie_idempotent__ = "by nature" if by_nature else "repeatable" if repeatable else "kept"  # type: ignore[attr-defined]
        return function

    return mark if function is None else mark(function)


def cacheable(*, max_age_s: int) -> Callable[[F], F]:
    """Let a method answer `GET /Service/method?name=value`, and HTTP caches keep its result for `max_age_s`.

    Within a GET, the method and all that it calls may only read. Caches may share the answer only if the
    request has no credential and no session. Coterie itself keeps nothing: each call that reaches it is run.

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


class Policies(msgspec.Struct, frozen=True, kw_only=True):
    """The policies of an app and of its configuration file."""

    app: Policy | None = None
    overrides: Mapping[str, Any] = msgspec.field(default_factory=dict)
    """The table `[policy]`: fields of a policy, and tables of them by service and by `Service.method`."""
    file: str = "coterie.toml"

    def of(self, spec: ServiceSpec, method: MethodSpec, client: Policy | None = None) -> Sourced[Policy]:
        """Return the policy for calls of `method`; raise `InvalidConfiguration` if a value is invalid."""
        declared = (
            (client, "app.client(policy=...)"),
            (method.policy, f"@policy of {method.target}"),
            (spec.policy, f"@app.service(policy=...) of {spec.name}"),
            (self.app, "App(policy=...)"),
            (_DEFAULT, "default"),
        )
        nearest, source = next((policy, source) for policy, source in declared if policy is not None)
        return Sourced.declared(nearest, source).overridden(self._layers(spec, method, nearest))

    def check(self, specs: Mapping[str, ServiceSpec]) -> None:
        """Raise `InvalidConfiguration` if the file has a table for an unknown service or method."""
        check_tables(self.file, "policy", self.overrides, specs, _FIELDS)

    def _layers(
        self, spec: ServiceSpec, method: MethodSpec, declared: Policy
    ) -> Iterator[tuple[str, Mapping[str, Any]]]:
        general = {
            name: value
            for name, value in self.overrides.items()
            if name in _FIELDS and not (isinstance(value, Mapping) and _switched_off(declared, name))
        }
        if general:
            yield place(self.file, "policy"), general
        for name in (spec.name, method.target):
            values = self.overrides.get(name)
            if isinstance(values, Mapping) and name not in _FIELDS:
                yield place(self.file, "policy", name), values


def _switched_off(policy: Policy, name: str) -> bool:
    """Return whether the program has switched off a part that is on by default."""
    return getattr(policy, name) is None and getattr(_DEFAULT, name) is not None
