"""Limits of a node: how many calls to a service, and to a method, it answers at the same time.

In the program, `@app.service(limit=...)` limits a service, `App(limit=...)` each service without a limit of
its own, and `@limit` a method. `coterie.toml` replaces single values: for all services (`[admission]`), for
one (`[admission.Shop]`), and for one method (`[admission."Shop.buy"]`). A call must pass the limit of its
method and that of its service.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

import msgspec

from ...errors import InvalidConfiguration
from ...ports.ranges import check_choice
from ..resilience import AdaptiveLimitConfig, Priority, QueueConfig
from .overrides import Sourced, check_tables, place
from .spec import Admission, MethodSpec, ServiceSpec

__all__ = ["Admissions", "MethodAdmission", "limit", "priority"]

A = TypeVar("A", bound=Admission)
F = TypeVar("F", bound=Callable[..., Any])

_FIELDS = frozenset(Admission.__struct_fields__)


def limit(at_once: int | AdaptiveLimitConfig, *, queue: QueueConfig | None = None) -> Callable[[F], F]:
    """Limit how many calls to a service's method one node answers at once: a number, or learned from latency.

    Some further calls wait for a moment, as `queue` says, and all others are refused (`Overloaded`). The
    limit of the service, if it has one, applies as well.
    """
    admission = Admission(limit=at_once, queue=queue or QueueConfig())

    def decorate(function: F) -> F:
        function.__coterie_admission__ = admission  # type: ignore[attr-defined]
        return function

    return decorate


def priority(level: Priority) -> Callable[[F], F]:
    """Set the priority of a service's method, from 0 (first) to 3, for calls that wait for a limit."""
    _check_priority(level)

    def decorate(function: F) -> F:
        function.__coterie_priority__ = level  # type: ignore[attr-defined]
        return function

    return decorate


class MethodAdmission(Admission, frozen=True, kw_only=True):
    """How many calls to a method one node answers at once, and how important they are."""

    priority: Priority = 1
    """Calls with priority 0 are the first to pass a limit, those with 3 the last."""

    def __post_init__(self) -> None:
        Admission.__post_init__(self)
        _check_priority(self.priority)


class Admissions(msgspec.Struct, frozen=True, kw_only=True):
    """The limits of an app and of its configuration file."""

    app: Admission | None = None
    overrides: Mapping[str, Any] = msgspec.field(default_factory=dict)
    """The table `[admission]`: a limit and a queue, and tables of them by service and `Service.method`."""
    file: str = "coterie.toml"

    def of_service(self, spec: ServiceSpec) -> Sourced[Admission]:
        """Return how many calls to a service a node answers at once; raise `InvalidConfiguration`."""
        found, source = Admission(), "default"
        if spec.admission is not None:
            found, source = spec.admission, f"@app.service(limit=...) of {spec.name}"
        elif self.app is not None:
            found, source = self.app, "App(limit=...)"
        general = {name: value for name, value in self.overrides.items() if name in _FIELDS}
        if found.limit is None and general.get("limit", "off") == "off":
            general.pop("queue", None)  # `[admission]` has a queue only for services with a limit.
        layers = [(place(self.file, "admission"), general), self._table(spec.name)]
        return _overridden(Sourced.declared(found, source), layers)

    def of_method(self, spec: ServiceSpec, method: MethodSpec) -> Sourced[MethodAdmission]:
        """Return how many calls to a method a node answers at once, and their priority."""
        declared = method.admission or Admission()
        found = MethodAdmission(limit=declared.limit, queue=declared.queue, priority=method.priority)
        limited = "default" if method.admission is None else f"@limit of {method.target}"
        marked = hasattr(getattr(spec.cls, method.name), "__coterie_priority__")
        sources = {
            **Sourced.declared(found, limited).sources,
            "priority": f"@priority of {method.target}" if marked else "default",
        }
        where, table = self._table(method.target)
        if method.streaming and table:
            raise InvalidConfiguration(f"{where}: it is a stream, and streams have no limit")
        return _overridden(Sourced(found, sources), [(where, table)])

    def check(self, specs: Mapping[str, ServiceSpec]) -> None:
        """Raise `InvalidConfiguration` if the file has an unknown name or an invalid value."""
        for name, spec in specs.items():
            if "priority" in self.overrides or "priority" in self._table(name)[1]:
                raise InvalidConfiguration(
                    f"{self.file}: a priority says which calls to a service go before the others, so neither "
                    f"[admission] nor [admission.{name}] has one",
                    hint=f'set it for a method: [admission."{name}.{next(iter(spec.methods))}"]',
                )
        check_tables(self.file, "admission", self.overrides, specs, _FIELDS)
        for spec in specs.values():
            self.of_service(spec)
            for method in spec.methods.values():
                self.of_method(spec, method)

    def _table(self, name: str) -> tuple[str, Mapping[str, Any]]:
        """Return the place and the content of the table of a service or method."""
        values = self.overrides.get(name)
        return place(self.file, "admission", name), values if isinstance(values, Mapping) else {}


def _overridden(declared: Sourced[A], layers: Sequence[tuple[str, Mapping[str, Any]]]) -> Sourced[A]:
    found = declared.overridden(layers)
    where, table = layers[-1]
    if "queue" in table and found.value.limit is None:
        raise InvalidConfiguration(
            f"{where}: a queue and no limit, so no call would ever wait", hint="set a limit as well"
        )
    return found


def _check_priority(level: object) -> None:
    check_choice("a priority", level, (0, 1, 2, 3))
