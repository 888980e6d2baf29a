"""Guards against two programming errors in synchronous code that would silently lose or repeat an effect.

One is calling an async method without `.sync`. The other is moving work to a thread pool, where it would run
outside its execution.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import Context
from functools import cache, partial, wraps
from types import CodeType
from typing import Any, TypeVar, cast

from ...errors import InvalidArgument
from ...ports.context import CURRENT
from ..threads import ProgramThreads, with_current_execution
from .portal import has_loop

__all__ = ["patch_thread_pool_submit", "require_event_loop"]

F = TypeVar("F", bound=Callable[..., Any])
T = TypeVar("T")

_BRIDGES = frozenset({"run_coroutine_threadsafe", "call_soon_threadsafe", "run_until_complete"})
"""The functions that pass a coroutine to an event loop. asgiref's `async_to_sync` uses them too."""


def require_event_loop(method: F) -> F:
    """Wrap a method that returns an awaitable, so that it raises if its caller cannot await the result."""
    if method.__globals__ is globals():  # The method is inherited, and already wrapped.
        return method

    @wraps(method)
    def checked(self: object, /, *args: Any, **kwargs: Any) -> Any:
        if not has_loop() and not _awaits_or_hands_over(sys._getframe(1).f_code):  # noqa: SLF001 - the caller
            call = "" if method.__name__ == "__call__" else f".{method.__name__}"
            name = name if isinstance(name := getattr(self, "name", None), str) else "handle"
            raise InvalidArgument(
                f"{name}{call}(...) is for async code, and would do nothing here",
                hint=f"go through .sync: write {name}.sync{call}(...)",
            )
        return method(self, *args, **kwargs)

    return cast("F", checked)


def _awaits_or_hands_over(code: CodeType) -> bool:
    """Return whether `code` can use a coroutine without a running loop.

    That is true of a workflow body that is being replayed, and of code that calls one of the `_BRIDGES`.
    """
    return bool(code.co_flags & inspect.CO_COROUTINE) or not _BRIDGES.isdisjoint(code.co_names)


@cache
def patch_thread_pool_submit() -> None:
    """Patch `ThreadPoolExecutor.submit`, so that a job is part of the execution that submits it."""
    submit: Callable[..., Future[Any]] = ThreadPoolExecutor.submit

    @wraps(submit)
    def submit_within(
        pool: ThreadPoolExecutor, fn: Callable[..., T], /, *args: Any, **kwargs: Any
    ) -> Future[T]:
        if (call := CURRENT.get(None)) is None or call.execution is None:
            return submit(pool, fn, *args, **kwargs)

        job = with_current_execution(partial(fn, *args, **kwargs))
        return call.bindings[ProgramThreads].noted(Context().run(submit, pool, job))

    ThreadPoolExecutor.submit = submit_within  # type: ignore[method-assign, assignment]
