"""Checks that an event in a format for other programs is read back as it was published."""

import logging
from contextvars import ContextVar

from coterie._core.codec.differences import find_difference
from coterie._core.codec.hooks import type_name
from coterie.errors import InvalidArgument

IS_COMMITTED: ContextVar[bool] = ContextVar("is_committed", default=False)
"""Whether the event's transaction has committed. Refusing the event then would block its key for good."""

_log = logging.getLogger("coterie.topics")


def check_read_back(event: object, copy: object) -> None:
    """Raise `InvalidArgument`, naming the field, if the `copy` that readers get differs from `event`."""
    found = find_difference(event, copy, is_foreign=True)
    if found is None:
        return
    root = type_name(type(event))
    if IS_COMMITTED.get():
        path = root + found.path
        _log.warning("the format changes `%s` of an event whose transaction has already committed", path)
        return
    raise InvalidArgument(
        found.show(root),
        hint="publish a value that the format can hold, or declare a type or a schema that holds it",
    )
