"""Implements `@app.lifespan`: resources that each node opens at startup and closes at shutdown."""

import inspect
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial
from typing import Any, NamedTuple

from ..concurrency.synchronous import in_thread
from ..concurrency.threads import run_in_own_thread
from ..errors import InvalidConfiguration
from ..kernel.declarations import Declarations
from ..kernel.runtime import Block, Runtime


class _Lifespan(NamedTuple):
    name: str
    open: Callable[[], AbstractAsyncContextManager[object]]


class LifespanDeclarations(Declarations):
    """The part of `App` that provides `@app.lifespan`."""

    def lifespan[F: Callable[[], AsyncIterator[object] | Iterator[object]]](self, function: F, /) -> F:
        """Declare a generator that opens pools, clients or models, yields once, and closes them.

        Each node runs the generator up to the `yield` before it takes any work, and does not start if that
        raises. The rest runs once the node has drained. Several lifespans are opened in declaration order.
        The generator may be `async` or plain. Connections and worker processes do not run lifespans. While a
        starting node waits for a declared database, each attempt opens and closes the lifespans.
        """
        generator: Any = function
        if inspect.isasyncgenfunction(generator):
            opened = asynccontextmanager(generator)
        elif inspect.isgeneratorfunction(generator):
            opened = partial(_on_threads, generator)
        else:
            raise InvalidConfiguration(
                f"a lifespan must be a function that yields once, got {function!r}",
                hint="open what you need, `yield`, and close it; without @contextmanager",
            )
        self.declare("lifespan", _Lifespan(f"{function.__module__}.{function.__qualname__}", opened))
        return function


@asynccontextmanager
async def _on_threads(generator: Callable[[], Iterator[object]]) -> AsyncIterator[None]:
    manager = contextmanager(generator)()
    await in_thread(manager.__enter__)
    try:
        yield
    finally:
        # The threads that run user code may all be stuck.
        await run_in_own_thread(manager.__exit__, None, None, None)


class LifespanBlock(Block):
    """Opens the app's lifespans when the node starts, and closes them when it stops."""

    name = "lifespans"
    order = 5
    serves_without_a_node = True

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self._opened = AsyncExitStack()

    async def prepare(self) -> None:
        for lifespan in self.runtime.app.declared(_Lifespan).values():
            await self._opened.enter_async_context(lifespan.open())

    async def close(self) -> None:
        await self._opened.aclose()
