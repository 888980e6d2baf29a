"""Chooses the event loop for a process that Coterie owns."""

import asyncio
from collections.abc import Coroutine
from typing import Any


def run_async[T](main: Coroutine[Any, Any, T]) -> T:
    """Run the coroutine `main` to completion, on uvloop if it is installed."""
    try:
        import uvloop
    except ModuleNotFoundError:
        # Running `main` inside this handler would chain the import error to every application traceback.
        new_loop = None
    else:
        new_loop = uvloop.new_event_loop
    with asyncio.Runner(loop_factory=new_loop) as runner:
        return runner.run(main)
