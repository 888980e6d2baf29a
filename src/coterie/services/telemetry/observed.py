"""Subclasses of the client binding and the dispatcher that report every call to the node's observers.

A node uses them only if it has observers or access rules, so that other nodes pay nothing.
"""

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Any

from coterie._core.kernel.operations import Operations
from coterie._core.ports.context import CURRENT, Call

from ..calling.binding import ServiceBinding
from ..calling.quorums import Quorum
from ..serving.dispatch import CallDispatcher, HostedMethod
from ..spec import MethodSpec


class ObservedBinding(ServiceBinding):
    """A client binding that reports each outgoing call to the node's observers."""

    def __init__(self, *args: Any, operations: Operations, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._operations = operations

    async def call(
        self, method: MethodSpec, args: tuple[object, ...], kwargs: dict[str, object], here: Call
    ) -> object:
        with self._operations.begin("call", method.target, method) as operation:
            operation.result = result = await super().call(method, args, kwargs, here)
        return result

    async def quorum(
        self,
        method: MethodSpec,
        args: tuple[object, ...],
        kwargs: dict[str, object],
        here: Call,
        quorum: Quorum,
    ) -> object:
        with self._operations.begin("call", method.target, method) as operation:
            operation.result = result = await super().quorum(method, args, kwargs, here, quorum)
        return result

    async def stream(
        self, method: MethodSpec, args: tuple[object, ...], kwargs: dict[str, object], here: Call
    ) -> AsyncGenerator[object]:
        with self._operations.begin("call", method.target, method) as operation:
            async with aclosing(super().stream(method, args, kwargs, here)) as items:
                async for item in items:
                    operation.progress(item)
                    yield item


class ObservedDispatcher(CallDispatcher):
    """A dispatcher that checks access rules, and reports each incoming call to the node's observers."""

    def _authorize(self, method: MethodSpec, arguments: tuple[object, ...], here: Call) -> None:
        def by_name() -> dict[str, object]:
            return {each.name: value for each, value in zip(method.parameters, arguments, strict=True)}

        self._operations.authorize("call", method.target, "", by_name, here)

    async def run[T](
        self,
        hosted: HostedMethod,
        arguments: tuple[object, ...],
        here: Call,
        finish: Callable[[Any], T],
        *,
        limited: bool = True,
    ) -> T:
        CURRENT.set(here)  # An operation notes the current call.
        with self._operations.begin("serve", hosted.spec.target, hosted.spec) as operation:
            self._authorize(hosted.spec, arguments, here)
            operation.result = result = await super().run(hosted, arguments, here, finish, limited=limited)
        return result

    async def iterate[T](
        self,
        hosted: HostedMethod,
        arguments: tuple[object, ...],
        here: Call,
        finish: Callable[[Any], T],
        *,
        until: float | None,
    ) -> AsyncGenerator[T]:
        with self._operations.begin("serve", hosted.spec.target, hosted.spec) as operation:
            self._authorize(hosted.spec, arguments, here)
            items = super().iterate(hosted, arguments, here, finish, until=until)
            async with aclosing(items):
                async for item in items:
                    operation.progress(item)
                    yield item
