"""The key prefixes under which maps are stored in the Store."""

from ..errors import InvalidConfiguration


def declarations_prefix(app: str) -> str:
    """Return the prefix of the keys that record which maps are stored as another kind than strong."""
    return f"{app}/copied/"


def wrong_map_kind_error(name: str, ours: str, theirs: str) -> InvalidConfiguration:
    """Return the error for a map that would look empty because its data belongs to another kind of map."""
    return InvalidConfiguration(
        f"the map {name!r} is declared as {ours}, but its stored data is {theirs}",
        hint="restore the declaration and its settings, or use a new name and copy the values",
    )


def maps_prefix(app: str) -> str:
    """Return the common key prefix of the entries of all of an app's strong maps."""
    return f"{app}/map/"


def entries_prefix(app: str, name: str) -> str:
    """Return the key prefix of one map's entries."""
    return f"{maps_prefix(app)}{name}/"


def timers_prefix(app: str, name: str) -> str:
    """Return the key prefix of one map's expiry timers."""
    return f"{app}/expiry/{name}/"
