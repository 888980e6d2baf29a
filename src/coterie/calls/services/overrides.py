"""Tables of `coterie.toml` that replace values of the program: for all services, for one, for one method."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Set
from typing import Any, Generic, TypeVar

import msgspec

from ...errors import InvalidConfiguration, most_similar
from ..resilience.overriding import flat, names, overridden
from .spec import ServiceSpec

__all__ = ["Sourced", "check_tables", "place"]

T = TypeVar("T", bound=msgspec.Struct)
T_co = TypeVar("T_co", bound=msgspec.Struct, covariant=True)


class Sourced(msgspec.Struct, Generic[T_co], frozen=True):
    """A Struct, and the source of each of its fields, by name (`queue.length`)."""

    value: T_co
    sources: Mapping[str, str]

    @staticmethod
    def declared(value: T, source: str) -> Sourced[T]:
        """Return `value` with the same source for all fields."""
        return Sourced(value, {name: source for name, _ in flat(value)})

    def fields(self) -> Iterator[tuple[str, Any, str]]:
        """Yield name, value and source of each field."""
        for name, value in flat(self.value):
            yield name, value, self.sources[name]

    def overridden(self, layers: Iterable[tuple[str, Mapping[str, Any]]]) -> Sourced[T_co]:
        """Replace fields by one layer after the other. A layer is a place in a file, and the table there."""
        value, sources = self.value, dict(self.sources)
        for where, table in layers:
            before = dict(flat(value))
            value = overridden(value, table, where=where)
            given = set(names(table))
            for name, now in flat(value):
                if name in given or name not in sources or before.get(name, value) != now:
                    sources[name] = where
        return Sourced(value, {name: sources[name] for name, _ in flat(value)})


def place(file: str, table: str, name: str = "") -> str:
    """Return the place of a table, for messages: `coterie.toml [policy."Shop.buy"]`."""
    quoted = f'"{name}"' if "." in name else name
    return f"{file} [{table}.{quoted}]" if name else f"{file} [{table}]"


def check_tables(
    file: str, table: str, overrides: Mapping[str, Any], specs: Mapping[str, ServiceSpec], fields: Set[str]
) -> None:
    """Raise `InvalidConfiguration` if a name in a table is not a service, a method or in `fields`."""
    known = {*specs, *(method.target for spec in specs.values() for method in spec.methods.values())}
    for name, values in overrides.items():
        if name in fields:
            continue
        where = place("", table, name).strip()
        if name not in known:
            near = most_similar(name, [*known, *fields])
            raise InvalidConfiguration(
                f"{file}: {where} is no service, no method and no part of {_PARTS_OF[table]}",
                hint=f"did you mean {near!r}?" if near else f"there are: {', '.join(sorted(known))}",
            )
        if not isinstance(values, Mapping):
            raise InvalidConfiguration(f"{file}: {where} must be a table")


_PARTS_OF = {"policy": "a policy", "admission": "an admission"}
