"""Checks which maps an edge may sync, and resolves the setting `sync` to key prefixes."""

from typing import Any

from coterie import StrongMap
from coterie._core.kernel.declarations import Declarations
from coterie.errors import InvalidConfiguration, Unsupported

from ...merged.access.maps import MergedMap
from ..settings import parse_sync


def check_syncable(mapping: MergedMap[Any] | StrongMap[Any]) -> None:
    """Raise `Unsupported` unless edges can use this map."""
    if isinstance(mapping, MergedMap) and mapping.consistency == "causal":
        raise Unsupported(
            f"edge nodes cannot use the map {mapping.name!r}: it is causal, and an edge would miss the "
            "causes outside its prefixes",
            hint="use an eventual map",
        )


def subscriptions(app: Declarations, sync: str) -> dict[str, list[str]]:
    """Return the prefixes of each map in the setting `sync`. Raises `InvalidConfiguration`."""
    maps = app.declared(MergedMap)
    subscribed = parse_sync(sync)
    for name in subscribed:
        if name not in maps:
            hint = f"declared eventual maps: {', '.join(maps) or 'none'}; strong maps need no --sync"
            raise InvalidConfiguration(f"sync: the app declares no eventual map {name!r}", hint=hint)
        check_syncable(maps[name])
    return subscribed
