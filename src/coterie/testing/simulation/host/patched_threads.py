"""Work for threads, which the loop runs by itself: in the same order each time, one function after the other.

A function that would run in a thread may sleep. The clocks of the universe are ahead while it runs, and its
result comes at the time that it ended.
"""

from __future__ import annotations

import _thread
import asyncio
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from importlib.machinery import ModuleSpec, PathFinder
from typing import Any

from ....kernel.synchronous import Blocking
from ..errors import refuse
from ..loop.loop import VirtualLoop
from .environment import Environment
from .patches import Patches, refused

__all__ = ["patch"]

_THREAD = refused(
    "a thread", "threads run in an order of their own; use tasks, or asyncio.to_thread, which runs at once"
)
_SYNC = refused(".sync", "no thread can wait for the loop here; make the function `async def`, and await it")
_C_ARES = refused(
    "a lookup by aiodns or pycares",
    "they ask the real name server from a thread of C code; use `await loop.getaddrinfo(host, port)`, "
    "or aiohttp's ThreadedResolver",
)
_LIBRARIES: dict[str, Callable[[Patches, Any], None]] = {
    "aiohttp.resolver": lambda patches, module: patches.replace(module, "DefaultResolver", _by_the_loop),
    "pycares": lambda patches, module: patches.simulate(module.Channel, {"__init__": _C_ARES}),
}
"""The modules that would look names up outside of the simulation, and what to do about each."""


def patch(patches: Patches) -> None:
    """Let executors and the worker threads of anyio run their functions on the loop; refuse other threads."""
    patches.simulate(threading.Thread, {"start": _start})
    patches.simulate(_thread, dict.fromkeys(("start_new_thread", "start_joinable_thread"), _THREAD))
    patches.simulate(ThreadPoolExecutor, {"submit": _submit})
    patches.simulate(time, {"sleep": _sleep})
    patches.simulate(sys.modules[Blocking.__module__], {"check_may_block": _SYNC})
    finder = _Adapting(patches)
    sys.meta_path.insert(0, finder)
    patches.on_close(sys.meta_path.remove, finder)
    for name, adapt in _LIBRARIES.items():
        if name in sys.modules:
            adapt(patches, sys.modules[name])


def _sleep(here: Environment, _original: Any, seconds: float) -> None:
    if not here.loop.blocking:
        raise refuse("time.sleep", "it would stop every host; await asyncio.sleep")
    here.loop.advance(seconds)


def _submit(
    here: Environment, _original: Any, _pool: Any, function: Callable[..., Any], *args: Any, **options: Any
) -> Future[Any]:
    future: Future[Any] = Future()

    def job() -> None:
        try:
            future.set_result(function(*args, **options))
        except Exception as error:  # noqa: BLE001 - it is the future's
            future.set_exception(error)

    here.loop.run_blocking(job)
    return future


def _start(here: Environment, original: Any, thread: Any) -> None:
    if type(thread).__module__.startswith("anyio."):
        thread.queue = _Jobs(here.loop, thread)
    else:
        _THREAD(here, original)


class _Jobs:
    """Takes the place of the queue of a worker thread of anyio, and lets the loop run each job."""

    def __init__(self, loop: VirtualLoop, thread: Any) -> None:
        self._loop = loop
        self._thread = thread
        self._waiting: list[Any] = []

    def put_nowait(self, job: Any) -> None:
        if job is not None:
            self._loop.call_soon(self._run, job)

    def _run(self, job: Any) -> None:
        self._waiting = [job, None]  # The worker ends at None.
        self._loop.run_blocking(self._thread.run)

    def get(self) -> Any:
        return self._waiting.pop(0)

    def task_done(self) -> None:
        """Nobody waits for it."""


class _Adapting:
    """Finds one of the `_LIBRARIES` when it is imported later, and adapts it."""

    def __init__(self, patches: Patches) -> None:
        self._patches = patches

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path, target) if name in _LIBRARIES else None
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def adapted(module: Any) -> None:
                execute(module)
                _LIBRARIES[name](self._patches, module)

            spec.loader.exec_module = adapted  # type: ignore[method-assign]
        return spec


def _by_the_loop(original: Any) -> Any:
    """Return a resolver for aiohttp that asks the loop. With aiodns it would ask in a thread of C code."""
    if original.__name__ != "AsyncResolver":
        return original
    module = sys.modules[original.__module__]

    def resolver(*args: Any, **options: Any) -> Any:
        simulated = type(asyncio.get_running_loop()).__module__.startswith(__package__.rpartition(".")[0])
        return module.ThreadedResolver() if simulated else original(*args, **options)

    return resolver
