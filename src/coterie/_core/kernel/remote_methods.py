"""Lets a proxy method describe the remote method that it calls, so that a workflow can use it as a step."""

import inspect
from collections.abc import Callable
from typing import Any, Protocol

from ..codec.values import Codec

_DESCRIBE = "__coterie_method__"


class RemoteMethod(Protocol):
    """The target of a proxy method. A step is identified by this target, not by the proxy object."""

    @property
    def name(self) -> str:
        """The name of the step."""
        ...

    @property
    def result(self) -> Codec[Any]:
        """The codec with which the result is recorded."""
        ...

    @property
    def leading(self) -> tuple[object, ...]:
        """The arguments that the proxy object sends ahead of the caller's arguments."""
        ...


def describe_with(function: object, describe: Callable[[Any], RemoteMethod]) -> None:
    """Make `remote_method` return `describe(obj)` for `function` as a method of `obj`."""
    setattr(function, _DESCRIBE, describe)


def remote_method(method: object) -> RemoteMethod | None:
    """Return the target of `method`, or None unless it is a bound method marked by `describe_with`."""
    describe: Callable[[object], RemoteMethod] | None = getattr(method, _DESCRIBE, None)
    if describe is not None and inspect.ismethod(method):
        return describe(method.__self__)
    return None


def method_in(target: str) -> str:
    """Return the method that a request is for: `Shop.buy` for the target `Shop.buy(order,count)`."""
    return target.partition("(")[0]
