"""Clients and dispatchers of a node whose calls are observed: they report each call to its `Operations`."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, aclosing, nullcontext
from typing import Any

from msgspec.structs import replace

from ...kernel import Operations
from ...kernel.tenancy import Budgets
from ...ports.context import CURRENT, Call, Metadata
from .binding import ServiceBinding
from .dispatch import Dispatcher, Hosted
from .quorums import Quorum
from .spec import MethodSpec

__all__ = ["ObservedBinding", "ObservedDispatcher"]


class ObservedBinding(ServiceBinding):
    """Reports each `call`, as its caller sees it."""

    def __init__(self, *args: Any, operations: Operations, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._operations = operations

    async def call(
        self, method: MethodSpec, args: tuple[Any, ...], kwargs: dict[str, Any], here: Call
    ) -> Any:
        with self._operations.begin("call", method.target, method) as operation:
            operation.result = result = await super().call(method, args, kwargs, here)
        return result

    async def quorum(
        self, method: MethodSpec, args: tuple[Any, ...], kwargs: dict[str, Any], here: Call, quorum: Quorum
    ) -> Any:
        with self._operations.begin("call", method.target, method) as operation:
            operation.result = result = await super().quorum(method, args, kwargs, here, quorum)
        return result

    async def stream(
        self, method: MethodSpec, args: tuple[Any, ...], kwargs: dict[str, Any], here: Call
    ) -> AsyncGenerator[Any, None]:
        with self._operations.begin("call", method.target, method) as operation:
            async with aclosing(super().stream(method, args, kwargs, here)) as items:
                async for item in items:
                    operation.progress(item)
                    yield item


class ObservedDispatcher(Dispatcher):
    """Authorizes and reports each call that this node answers (`serve`), wherever it comes from."""

    def _authorize(self, method: MethodSpec, arguments: tuple[Any, ...], here: Call) -> None:
        def by_name() -> dict[str, Any]:
            return {each.name: value for each, value in zip(method.parameters, arguments, strict=True)}

        self._operations.authorize("call", method.target, "", by_name, here)

    def _quota(self, here: Call) -> AbstractAsyncContextManager[None] | None:
        """Return what counts a call against its tenant's quota, before it can take a place in any queue.

        The calls that its method makes are free.
        """
        budgets, sent = self._bindings.get(Budgets), here.metadata
        if budgets is None or (sent is not None and sent.counted):
            return None
        here.metadata = replace(sent or Metadata(), counted=True)
        return budgets.admit(who.tenant) if (who := here.principal) and who.tenant else None

    async def run(
        self,
        hosted: Hosted,
        arguments: tuple[Any, ...],
        here: Call,
        finish: Callable[[Any], Any],
        *,
        limited: bool = True,
    ) -> Any:
        CURRENT.set(here)  # An operation notes the current call.
        with self._operations.begin("serve", hosted.spec.target, hosted.spec) as operation:
            self._authorize(hosted.spec, arguments, here)
            if (quota := self._quota(here)) is not None:
                async with quota:
                    result = await super().run(hosted, arguments, here, finish, limited=limited)
            else:
                result = await super().run(hosted, arguments, here, finish, limited=limited)
            operation.result = result
        return result

    async def iterate(
        self,
        hosted: Hosted,
        arguments: tuple[Any, ...],
        here: Call,
        finish: Callable[[Any], Any],
        *,
        until: float | None,
    ) -> AsyncGenerator[Any, None]:
        with self._operations.begin("serve", hosted.spec.target, hosted.spec) as operation:
            self._authorize(hosted.spec, arguments, here)
            items = super().iterate(hosted, arguments, here, finish, until=until)
            async with self._quota(here) or nullcontext(), aclosing(items):
                async for item in items:
                    operation.progress(item)
                    yield item
