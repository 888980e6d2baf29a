"""Decides whether `Retry(only=..., never=...)` rules out another attempt after an error.

Errors are compared by the names of their classes, because the error of a worker process may be of a class
that the node has not imported.
"""

from collections.abc import Iterable

from .outages import is_outage

ErrorClasses = list[list[str]]
"""For an error, or for each member of a group, the names of all classes that it is an instance of."""

_CLASSES = "_coterie_classes"


def is_ruled_out(
    error: BaseException, *, only: tuple[type[Exception], ...], never: tuple[type[Exception], ...]
) -> bool:
    """Return whether `error`, or any member of it if it is a group, is in `never` or is not in `only`."""
    selected = set(_names(only))
    excluded = set(_names(never))
    for names in classes_of(error):
        if not excluded.isdisjoint(names):
            return True
        if selected and selected.isdisjoint(names):
            return True
    return False


def classes_of(error: BaseException) -> ErrorClasses:
    """Return the classes by which `error` is selected. A member of a group also has those of the group.

    Outages, including timeouts, are left out, since they are always retried.
    """
    if _CLASSES in vars(error):
        attached: ErrorClasses = vars(error)[_CLASSES]
        return attached
    if is_outage(error):
        return []
    own = _names(type(error).__mro__)
    if isinstance(error, BaseExceptionGroup):
        return [own + names for member in error.exceptions for names in classes_of(member)]
    return [own]


def with_classes[E: BaseException](copy: E, classes: ErrorClasses) -> E:
    """Let the copy of an error from another process be selected like the original. Return `copy`."""
    vars(copy)[_CLASSES] = classes
    return copy


def always_retried[E: BaseException](error: E) -> E:
    """Mark `error` as a timeout or a crash, which the user's code has not raised. Return it."""
    return with_classes(error, [])


def _names(classes: Iterable[type]) -> list[str]:
    return [f"{each.__module__}.{each.__qualname__}" for each in classes]
