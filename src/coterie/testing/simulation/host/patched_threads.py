"""Replacements for threads, thread pools and `time.sleep`. `loop.threads` schedules the threads."""

import _thread
import asyncio
import concurrent.futures.thread
import sys
import threading
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import ModuleType
from typing import NoReturn

from coterie._core.concurrency import threads as pools
from coterie._core.concurrency.patches import patch_thread_pool_submit, patch_thread_start
from coterie._core.concurrency.synchronous import forwarding, presence
from coterie.errors import NotRunning

from ..errors import refuse
from ..loop.threads import SimulatedThread, running_thread, wait_until
from .environment import Environment
from .patches import Patches, current_environment, outside, refused

_ROUND_TRIP_S = 0.001
_RAW = refused("a thread of the module _thread", "use threading.Thread")
_CONNECTION = refused(
    "a connection of .sync", "use handles in code that a node runs, or in a workload, and not at import time"
)
_C_ARES = refused(
    "a lookup by aiodns or pycares",
    "they ask the real name server from a thread of C code; use `await loop.getaddrinfo(host, port)`, "
    "or aiohttp's ThreadedResolver",
)
_LIBRARIES: dict[str, Callable[[Patches, ModuleType], None]] = {
    "aiohttp.resolver": lambda patches, module: patches.replace(module, "DefaultResolver", _loop_resolver),
    "anyio._backends._asyncio": lambda patches, module: patches.simulate(
        getattr(module, "WorkerThreadPool", None), {"submit": _submit_to_own_pool}
    ),
    "anyio.lowlevel": lambda patches, module: patches.replace(
        module.RunVar, "_current_vars", _per_host_run_vars
    ),
    "kombu.common": lambda patches, module: patches.simulate(module, {"generate_oid": _celery_oid}),
    "pycares": lambda patches, module: patches.simulate(module.Channel, {"__init__": _C_ARES}),
}
"""The modules that would look names up outside of the simulation, share threads, or use real thread ids."""


def _refuse_to_connect(*_: object) -> NoReturn:
    raise NotRunning(
        "this handle was used outside of a running node, and nothing connects implicitly in a simulation",
        hint="use handles in code that a node runs, or in a workload",
    )


def patch(patches: Patches) -> None:
    """Make new threads run one at a time, and adapt the libraries whose threads would break determinism."""
    patch_thread_pool_submit()  # Now, or closing the patches would undo these two.
    patch_thread_start()
    patches.simulate(threading.Thread, {"start": _start, "join": _join})
    patches.simulate(_thread, dict.fromkeys(("start_new_thread", "start_joinable_thread"), _RAW))
    patches.simulate(ThreadPoolExecutor, {"submit": _submit})
    patches.simulate(pools, {"_own_threads": _own_threads})
    patches.simulate(presence, {"own_loop": _CONNECTION})
    patches.simulate(forwarding, {"connect": _refuse_to_connect})
    patches.simulate(time, {"sleep": _sleep})
    patches.on_close(setattr, _thread, "get_ident", _thread.get_ident)
    _thread.get_ident = _ident
    for name, adapt in _LIBRARIES.items():
        patches.when_imported(name, partial(adapt, patches))


def _start(here: Environment, original: Callable[[threading.Thread], None], thread: threading.Thread) -> None:
    def join() -> None:
        with outside():
            threading.Thread.join(thread)

    if thread.ident is None:  # Otherwise `original` raises.
        SimulatedThread(here.loop, thread, join)
    with outside():
        original(thread)


def _join(
    _here: Environment,
    original: Callable[..., object],
    thread: threading.Thread,
    timeout: float | None = None,
) -> None:
    simulated = vars(thread).get("simulated")
    if simulated is None or simulated is running_thread():
        original(thread, timeout)
    else:
        wait_until(lambda: simulated.has_ended, simulated.joiners, timeout, "waiting for a thread")


def _sleep(_here: Environment, _original: object, seconds: float) -> None:
    thread = running_thread()
    if thread is None:
        raise refuse("time.sleep", "it would stop every host; await asyncio.sleep")
    thread.wait(seconds)


def after_round_trip(
    _here: Environment, original: Callable[..., object], *args: object, **options: object
) -> object:
    """Call an in-memory fake of a server after a short wait, in which other threads can overtake this one."""
    thread = running_thread()
    if thread is not None:
        thread.wait(_ROUND_TRIP_S)
    return original(*args, **options)


def _ident() -> int:
    """Return a number for the running thread that is the same in each run. Django names savepoints by it."""
    thread = running_thread()
    if thread is None:
        return threading.get_ident()
    return thread.number


def _celery_oid(
    here: Environment, _original: object, _node: int, _pid: int, thread_id: int, _app: object
) -> str:
    """Return the `reply_to` of Celery's messages. The real one depends on addresses, which do not repeat."""
    name = str(here.pid)
    thread = running_thread()
    if thread_id and thread is not None:
        name += f"-{thread.number}"
    return str(uuid.uuid5(uuid.NAMESPACE_OID, name))


def _submit(
    here: Environment,
    original: Callable[..., concurrent.futures.Future[object]],
    pool: ThreadPoolExecutor,
    /,
    *args: object,
    **options: object,
) -> concurrent.futures.Future[object]:
    """Use a pool of this process in place of one that hosts share, such as that of an installed library."""
    if getattr(vars(pool)["_shutdown_lock"], "maker", None) is not here:
        size = vars(pool)["_max_workers"]
        pool = here.executors.get(pool) or here.executors.setdefault(pool, ThreadPoolExecutor(size))
    future = original(pool, *args, **options)
    for thread in vars(pool)["_threads"]:  # The interpreter would wait for these at its end.
        vars(concurrent.futures.thread)["_threads_queues"].pop(thread, None)

    def mark_observed(method: Callable[..., object], *given: object, **named: object) -> object:
        here.unobserved_futures.pop(future, None)
        return method(*given, **named)

    here.unobserved_futures[future] = None
    for name in ("result", "exception", "add_done_callback", "cancel"):
        vars(future)[name] = partial(mark_observed, getattr(future, name))
    return future


def _own_threads(here: Environment, _original: object) -> object:
    return here.executors.get(pools) or here.executors.setdefault(pools, pools.Threads(32, "coterie"))


def _submit_to_own_pool(
    here: Environment, original: Callable[..., object], pool: object, *job: object
) -> object:
    """Give each host its own worker threads of anyio, which has one pool for the whole process."""
    return original(here.executors.get(pool) or here.executors.setdefault(pool, type(pool)()), *job)


def _per_host_run_vars(original: property) -> property:
    """Give each host its own values of anyio's `RunVar`s, such as its limiter. All have the same loop."""

    def values(variable: object) -> object:
        here = current_environment()
        if here is None:
            return original.__get__(variable)
        return here.executors.setdefault(original, {})

    return property(values)


def _loop_resolver(original: Callable[..., object]) -> Callable[..., object]:
    """Return a resolver for aiohttp that asks the loop. With aiodns it would ask in a thread of C code."""
    if original.__name__ != "AsyncResolver":
        return original
    module = sys.modules[original.__module__]

    def resolver(*args: object, **options: object) -> object:
        simulated = type(asyncio.get_running_loop()).__module__.startswith(__package__.rpartition(".")[0])
        if simulated:
            return module.ThreadedResolver()
        return original(*args, **options)

    return resolver
