"""Lets a method that only forwards a call tell a workflow what it calls, so that it can be a step."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, Protocol

from ..ports.codec.values import Codec

__all__ = ["RemoteMethod", "describe_with", "remote_method"]


_DESCRIBE = "__coterie_method__"


class RemoteMethod(Protocol):
    """What a method of a proxy object calls. A step is identified by this, and not by the object."""

    @property
    def name(self) -> str:
        """The name of the step."""
        ...

    @property
    def result(self) -> Codec[Any]:
        """How the result is recorded."""
        ...

    @property
    def leading(self) -> tuple[object, ...]:
        """The arguments that the proxy object sends before those of the caller."""
        ...


def describe_with(function: object, describe: Callable[[Any], RemoteMethod]) -> None:
    """Make `remote_method` return `describe(obj)` for `function` as a method of `obj`."""
    setattr(function, _DESCRIBE, describe)


def remote_method(method: object) -> RemoteMethod | None:
    """Return what `method` calls, or None unless it is a bound method that `describe_with` has marked."""
    describe: Callable[[object], RemoteMethod] | None = getattr(method, _DESCRIBE, None)
    return describe(method.__self__) if describe is not None and inspect.ismethod(method) else None
