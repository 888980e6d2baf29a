"""Stops a connected process from using an engine whose data `coterie data copy` has moved away.

A node needs none of this, because the copy refuses to begin while one is running.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from functools import partial

from ..concurrency.background import Background
from ..kernel.runtime import Runtime
from ..runs.client import Runs
from ..storage.places import Successor

NOTICED_WITHIN_S = 2.5
"""How long the copy gives connected processes to notice its mark, before it compares the two engines."""
_WATCH_AFTER_S = 1.0
"""Most commands have ended by then, and need no watch."""

_log = logging.getLogger("coterie.node")


@asynccontextmanager
async def refusing_once_moved(runtime: Runtime) -> AsyncGenerator[None]:
    """Make the handles raise `InvalidConfiguration` for as long as the engine is marked as moved."""
    successor = Successor(runtime.ports.store, runtime.app.name)

    def on_change(url: str | None) -> None:
        runtime.bindings.resume()
        if url is not None:
            _log.error("this process can no longer use its engine: %s", successor.refusal(url))
            runtime.bindings.suspend(Runs, partial(successor.refusal, url))

    async def follow() -> None:
        await asyncio.sleep(_WATCH_AFTER_S)
        await successor.follow(on_change)

    background = Background(runtime.ports.entropy.random)
    background.run("watching for a move of the data", follow)
    try:
        yield
    finally:
        await background.stop()
        runtime.bindings.resume()
