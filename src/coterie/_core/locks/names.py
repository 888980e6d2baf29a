"""Validation of the names of locks, semaphores and elections."""

from ..errors import InvalidArgument

_MAX_NAME = 200


def checked_name(what: str, name: str) -> str:
    """Return `name`. Raises `InvalidArgument` unless it is a string that can be part of a Store key."""
    if type(name) is not str or not 0 < len(name.encode("utf-8", "replace")) <= _MAX_NAME or "\0" in name:
        raise InvalidArgument(
            f"the name of {what} must be text of 1 to {_MAX_NAME} bytes without NUL, got {name!r:.60}"
        )
    return name
