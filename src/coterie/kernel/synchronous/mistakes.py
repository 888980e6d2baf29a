"""Two mistakes of synchronous code that would silently lose or repeat an effect."""

from __future__ import annotations

import inspect
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import Context, ContextVar
from functools import cache, partial, wraps
from types import CodeType
from typing import Any, TypeVar, cast

from ...errors import InvalidArgument
from ...ports.context import CURRENT
from ...ports.threads import ProgramThreads, carrying
from .portal import has_loop

__all__ = ["check_not_stray", "follow_threads", "on_a_loop"]

F = TypeVar("F", bound=Callable[..., Any])
T = TypeVar("T")

_IS_STRAY = ContextVar("coterie_stray", default=False)
"""Whether an execution has started the running thread, or a thread that has passed this work on."""
_BRIDGES = frozenset({"run_coroutine_threadsafe", "call_soon_threadsafe", "run_until_complete"})
"""What hands a coroutine to a loop. asgiref's `async_to_sync` does so, too."""


def on_a_loop(method: F) -> F:
    """Let a method that returns something to await refuse code that cannot await it."""
    if method.__globals__ is globals():  # It is inherited, and checked already.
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
    """Return whether `code` can use a coroutine without a loop: a body that is replayed, or a bridge."""
    return bool(code.co_flags & inspect.CO_COROUTINE) or not _BRIDGES.isdisjoint(code.co_names)


def check_not_stray() -> None:
    """Raise `InvalidArgument` if an execution has started the running thread, which has no context."""
    if _IS_STRAY.get():
        raise InvalidArgument(
            "a task, a step or a handler has started this thread, and a retry would repeat what it does",
            hint="use .sync in a ThreadPoolExecutor instead. Or, to start it as no part of that work, "
            "write contextvars.Context().run(thread.start)",
        )


def _run_stray(run: Callable[[], T]) -> T:
    token = _IS_STRAY.set(True)
    try:
        return run()
    finally:
        _IS_STRAY.reset(token)


@cache
def follow_threads() -> None:
    """Let what an execution gives to a `ThreadPoolExecutor` be a part of it, and note its other threads."""
    start = threading.Thread.start
    submit: Callable[..., Future[Any]] = ThreadPoolExecutor.submit

    @wraps(start)
    def start_noted(thread: threading.Thread) -> None:
        if _IS_STRAY.get() or ((call := CURRENT.get(None)) is not None and call.execution is not None):
            vars(thread)["run"] = partial(_run_stray, thread.run)
        start(thread)

    @wraps(submit)
    def submit_within(
        pool: ThreadPoolExecutor, fn: Callable[..., T], /, *args: Any, **kwargs: Any
    ) -> Future[T]:
        if (call := CURRENT.get(None)) is None and _IS_STRAY.get():
            return Context().run(submit, pool, _run_stray, partial(fn, *args, **kwargs))
        if call is None or call.execution is None:
            return submit(pool, fn, *args, **kwargs)

        job = carrying(partial(fn, *args, **kwargs))
        return call.bindings[ProgramThreads].noted(Context().run(submit, pool, job))

    threading.Thread.start = start_noted  # type: ignore[method-assign, assignment]
    ThreadPoolExecutor.submit = submit_within  # type: ignore[method-assign, assignment]
