"""What all kinds of maps have in common. They share one set of names, and the commands `coterie maps`."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from typing import Any, Protocol, TypeVar

from ..errors import InvalidConfiguration
from ..kernel.declarations import Declarations
from .strong.maps import MapChange
from .strong.values import Item

__all__ = ["Map", "declare_map", "maps_of"]


class Map(Protocol):
    """A map of any kind, as an operator uses it. An entry without a version has the version 0."""

    @property
    def name(self) -> str: ...
    @property
    def type(self) -> Any: ...
    @property
    def description(self) -> str:
        """What `coterie maps list` calls its consistency."""
        ...

    async def get_item(self, key: str) -> Item[Any] | None: ...
    async def put(self, key: str, value: Any) -> object: ...
    async def delete(self, key: str) -> object: ...
    def scan(self, prefix: str, *, limit: int | None) -> AsyncGenerator[Item[Any], None]: ...
    def watch(self, prefix: str, *, initial: bool) -> AsyncGenerator[MapChange[Any], None]: ...


M = TypeVar("M", bound=Map)


class _Maps(dict[str, Map]): ...


def declare_map(app: Declarations, mapping: M, kind: type | None = None) -> M:
    """Do as `app.declare`, and raise `InvalidConfiguration` if a map of any kind has the same name."""
    if app.state(_Maps).setdefault(mapping.name, mapping) is not mapping:
        raise InvalidConfiguration(
            f"the app {app.name!r} declares the map {mapping.name!r} twice",
            hint="give one of them another name",
        )
    return app.declare("map", mapping, kind)


def maps_of(app: Declarations) -> Mapping[str, Map]:
    """Return the maps of all kinds, by name."""
    return app.state(_Maps)
