"""Real servers that the tests of one pytest worker share, since starting one takes longer than a test.

Each test gets a schema, a prefix or a stream of its own. A test that kills a server, or needs other settings,
starts its own with `lab.start`. The servers are driven from a thread, since each test has its own event loop.
"""

import asyncio
import threading
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from itertools import count
from typing import Any, cast

import lab
from lab.servers.pooler import Pooler

_shared: dict[object, AbstractAsyncContextManager[Any]] = {}
_loops: list[asyncio.AbstractEventLoop] = []
_numbers = count(1)


def shared(engine: str, *, members: int = 1) -> lab.Cluster:
    """Return the cluster of this kind; the first who asks starts it. Nobody may hurt it."""
    return _one((engine, members), lambda: lab.start(engine, members=members))


def pooler() -> Pooler:
    """Return the pooler before the PostgreSQL that is shared."""
    return _one("pooler", lambda: Pooler(shared("postgres").addresses[0]))


def _one[A: AbstractAsyncContextManager[Any]](key: object, make: Callable[[], A]) -> A:
    if key not in _shared:
        made = make()
        _run(made.__aenter__())
        _shared[key] = made
    return cast("A", _shared[key])


def fresh_name(kind: str) -> str:
    """Return a name that no other fixture of this run has, for a prefix, a stream or a database."""
    return f"{kind}{next(_numbers)}"


def postgres_url() -> str:
    """Return the URL of an engine in a new schema of the shared PostgreSQL."""
    return f"{shared('postgres').url}?schema={fresh_name('test')}"


def stop_all(*, keep_postgres: bool = False) -> None:
    """Stop the servers. Most use CPU time even when they are idle, but PostgreSQL hardly does."""
    for key in reversed(list(_shared)):
        if not (keep_postgres and key == ("postgres", 1)):
            _run(_shared.pop(key).__aexit__(None, None, None))
    while _loops and not _shared:
        loop = _loops.pop()
        loop.call_soon_threadsafe(loop.stop)


def _run[T](coroutine: Coroutine[Any, Any, T]) -> T:
    if not _loops:
        loop = asyncio.new_event_loop()
        threading.Thread(target=_serve, args=(loop,), name="lab", daemon=True).start()
        _loops.append(loop)
    return asyncio.run_coroutine_threadsafe(coroutine, _loops[0]).result()


def _serve(loop: asyncio.AbstractEventLoop) -> None:
    loop.run_forever()
    loop.close()
