"""Refuses an option that would have no effect where it is given, or that no longer exists."""

from collections.abc import Callable
from functools import wraps
from typing import NoReturn

from .errors import InvalidConfiguration

REPLACED_SETTINGS = frozendict({"runs_s": "keep_runs_s", "workers": "processes"})
"""The replacement of each removed setting of a node."""


def refuse_option(option: str, where: str, *, hint: str) -> NoReturn:
    """Raise `InvalidConfiguration`. `where` follows "has no effect", as in `on the task send`."""
    raise InvalidConfiguration(f"{option} has no effect {where}", hint=hint)


def refuse_removed(removed: str, replacement: str) -> NoReturn:
    """Raise `InvalidConfiguration`. Both names are spelled as the user writes them, such as `--workers`."""
    raise InvalidConfiguration(f"{removed} has been removed", hint=f"use {replacement} instead")


def replaced_parameter[**P, R](removed: str, replacement: str) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Return a decorator that refuses a removed keyword argument. Python would not name its replacement."""

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        @wraps(function)
        def checked(*args: P.args, **kwargs: P.kwargs) -> R:
            if removed in kwargs:
                refuse_removed(f"{removed}= of {function.__name__}()", f"{replacement}=")
            return function(*args, **kwargs)

        return checked

    return decorate
