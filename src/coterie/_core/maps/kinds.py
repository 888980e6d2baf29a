"""What all kinds of maps have in common: one namespace, and the `coterie maps` commands."""

from collections.abc import AsyncGenerator, Mapping
from typing import Any, Protocol

from ..errors import InvalidConfiguration
from ..kernel.declarations import Declarations
from .strong_map import MapChange
from .values import Item


class Map(Protocol):
    """The interface that operators' tools use for a map of any kind. Unversioned entries have version 0."""

    @property
    def name(self) -> str: ...
    @property
    def type(self) -> Any: ...
    @property
    def _description(self) -> str:
        """The map's consistency, as shown by `coterie maps list`."""
        ...

    async def get_item(self, key: str) -> Item[Any] | None: ...
    async def put(self, key: str, value: Any) -> object: ...
    async def delete(self, key: str) -> object: ...
    def scan(self, prefix: str, *, limit: int | None) -> AsyncGenerator[Item[Any]]: ...
    def watch(self, prefix: str, *, initial: bool) -> AsyncGenerator[MapChange[Any]]: ...


class _Maps(dict[str, Map]): ...


def declare_map[M: Map](app: Declarations, mapping: M, kind: type | None = None) -> M:
    """Like `app.declare`, but raise `InvalidConfiguration` if a map of any kind has the same name."""
    if app.state(_Maps).setdefault(mapping.name, mapping) is not mapping:
        raise InvalidConfiguration(
            f"the app {app.name!r} declares the map {mapping.name!r} twice",
            hint="give one of them another name",
        )
    return app.declare("map", mapping, kind)


def maps_of(app: Declarations) -> Mapping[str, Map]:
    """Return the maps of all kinds, by name."""
    return app.state(_Maps)
