"""The key prefixes under which maps are kept in the Store."""

from __future__ import annotations

from ...errors import InvalidConfiguration

__all__ = ["declarations_prefix", "entries_prefix", "maps_prefix", "other_consistency", "timers_prefix"]


def declarations_prefix(app: str) -> str:
    """Return what the keys begin with that say which maps are kept in another way than strong ones."""
    return f"{app}/copied/"


def other_consistency(name: str, ours: str, theirs: str) -> InvalidConfiguration:
    """Return the error for a map that would look empty, since its data is kept in another way."""
    return InvalidConfiguration(
        f"the map {name!r} is {ours} here, but its data is {theirs}",
        hint="restore the declaration and its settings, or use a new name and copy the values",
    )


def maps_prefix(app: str) -> str:
    """Return what the keys of all entries of an app's strong maps begin with."""
    return f"{app}/map/"


def entries_prefix(app: str, name: str) -> str:
    """Return what the keys of the entries of one map begin with."""
    return f"{maps_prefix(app)}{name}/"


def timers_prefix(app: str, name: str) -> str:
    """Return what the keys of the expiry timers of one map begin with."""
    return f"{app}/expiry/{name}/"
