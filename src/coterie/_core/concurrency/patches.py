"""Every patch and hook that Coterie installs in Python itself, outside `coterie.testing`.

`docs/reference/patches.md` lists them. None is ever removed. Importing this module registers the hooks for
forks and for exit, which are at the end of the file.
"""

import asyncio
import atexit
import gc
import logging
import os
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextvars import Context
from functools import cache, partial, wraps
from types import MethodType
from typing import Any
from weakref import WeakSet

from .forks import block_signals, close_in_child, reset_signals_in_child, unblock_signals
from .synchronous.presence import disconnect_all, forget_all
from .threads import (
    call_of_thread,
    executor_for,
    started_by_attempt,
    threads_of,
    unjournaled_attempt,
    with_current_execution,
    with_unjournaled_attempt,
)

_patched_loops: WeakSet[asyncio.AbstractEventLoop] = WeakSet()


@cache
def patch_thread_pool_submit() -> None:
    """Patch `ThreadPoolExecutor.submit`, so that a job is part of the execution that submits it."""
    submit: Callable[..., Future[Any]] = ThreadPoolExecutor.submit

    @wraps(submit)
    def submit_within[T](
        pool: ThreadPoolExecutor, fn: Callable[..., T], /, *args: object, **kwargs: object
    ) -> Future[T]:
        threads = threads_of(call_of_thread())
        if threads is None and unjournaled_attempt() is None:
            return submit(pool, fn, *args, **kwargs)

        job = with_unjournaled_attempt(with_current_execution(partial(fn, *args, **kwargs)))
        future = Context().run(submit, pool, job)
        return future if threads is None else threads.track(future)

    ThreadPoolExecutor.submit = submit_within  # type: ignore[method-assign, assignment]


@cache
def patch_thread_start() -> None:
    """Patch `Thread.start`, so that a thread is part of the attempt that starts it, while that goes on."""
    start = threading.Thread.start

    @wraps(start)
    def start_within(thread: threading.Thread) -> None:
        if (run := started_by_attempt(thread.run)) != thread.run:
            # It must remain a method: Sentry's own patch calls its function with the thread.
            vars(thread)["run"] = MethodType(lambda _thread: run(), thread)
        start(thread)

    threading.Thread.start = start_within  # type: ignore[method-assign, assignment]


def patch_run_in_executor() -> None:
    """Patch the running loop to keep user code off Coterie's threads, and to track each attempt's threads."""
    loop = asyncio.get_running_loop()
    if loop in _patched_loops:
        return
    _patched_loops.add(loop)
    run = loop.run_in_executor

    def run_in_executor[T](
        executor: Executor | None, func: Callable[..., T], *args: object
    ) -> asyncio.Future[T]:
        return run(executor_for(executor, func), func, *args)

    # Setting a default executor is not enough: it would miss calls that pass the application's own executor.
    vars(loop)["run_in_executor"] = run_in_executor


def wrap_task_factory(wrapper: type) -> None:
    """Replace the running loop's task factory with `wrapper(factory)`, unless it already is a `wrapper`."""
    loop = asyncio.get_running_loop()
    factory = loop.get_task_factory()
    if not isinstance(factory, wrapper):
        loop.set_task_factory(wrapper(factory))


def wrap_log_record_factory(wrapper: type) -> None:
    """Replace the log record factory with `wrapper(factory)`, unless it already is a `wrapper`."""
    factory = logging.getLogRecordFactory()
    if not isinstance(factory, wrapper):
        logging.setLogRecordFactory(wrapper(factory))


def replace_last_resort(handler: logging.Handler) -> None:
    """Send log records to `handler` for as long as the application has no handler of its own."""
    logging.lastResort = handler


def run_in_forked_children(hook: Callable[[], object]) -> None:
    """Make every child that is forked from now on call `hook`, after the hooks below."""
    os.register_at_fork(after_in_child=hook)


def freeze_garbage_at_exit() -> None:
    """Keep the interpreter from collecting reference cycles while it shuts down."""
    atexit.register(gc.freeze)


atexit.register(disconnect_all)
# Registered first: any other hook may trigger a collection, and the parent's garbage can crash the child.
os.register_at_fork(after_in_child=gc.freeze)
# An open SQLite file must not cross a fork, as it would under `gunicorn --preload`.
os.register_at_fork(before=disconnect_all, after_in_child=forget_all)
os.register_at_fork(after_in_child=close_in_child)
os.register_at_fork(
    before=block_signals, after_in_parent=unblock_signals, after_in_child=reset_signals_in_child
)
