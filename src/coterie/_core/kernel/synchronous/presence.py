"""`Presence`: where in this process a thread finds an app that is running."""

from __future__ import annotations

import asyncio
import atexit
import gc
import os
import sys
import threading
from collections.abc import Callable, Generator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, ExitStack, contextmanager
from contextvars import Context
from typing import ClassVar, TypeVar
from weakref import WeakSet

from ...errors import NotRunning
from ...ports.context import Call
from ...ports.threads import end_idle_threads
from .portal import Portal, has_loop

__all__ = ["Presence", "own_loop"]

T = TypeVar("T")


@contextmanager
def own_loop(manager: AbstractAsyncContextManager[T]) -> Generator[tuple[T, Call | None], None, None]:
    """Enter `manager` on a new loop with a thread of its own. Yield its value, and the call within it."""
    runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
    loop, over = runner.get_loop(), asyncio.Event()

    def run() -> None:
        with runner:
            runner.run(over.wait())

    thread = threading.Thread(target=run, name="coterie-loop", daemon=True)
    thread.start()
    try:
        portal = Portal(loop)
        entered = Context().run(portal.enter, manager, None)
        try:
            yield entered
        finally:
            Context().run(portal.exit, manager, None)
    finally:
        if not sys.is_finalizing():
            loop.call_soon_threadsafe(over.set)
            thread.join()


class Presence:
    """The nodes and connections of one app in this process. If there is none, a thread calls `connect`."""

    barred: ClassVar[Callable[[], Exception] | None] = None
    """In a process that must not reach the engine: returns the error that says why."""

    def __init__(self, connect: Callable[[], AbstractAsyncContextManager[object]] | None = None) -> None:
        self._connect = connect
        self.running: list[Call] = []
        """The root calls of the nodes and connections, the latest last."""
        self.tested: list[Call] = []
        """Those of the clusters of tests. They come first."""
        self.around: list[Callable[[], AbstractContextManager[object]]] = []
        """What each plain function runs within, on its thread or in its worker process."""
        self.imports: dict[str, str] = {}
        """The files of the modules that a worker process imports before those of its tasks, by name."""
        self.loaders: list[Callable[[], None]] = []
        """What finishes the app's declarations once the whole program is imported. See `load`."""
        self.check_engine: Callable[[], None] = lambda: None
        """Raises while this app must not reach a configured engine, as in the tests of a Django project."""
        self.target: str = "TARGET"
        """How the command line has named the app, for the commands that the console shows."""
        self._lock = threading.Lock()
        self._connection = ExitStack()
        self._users = 0
        _ALL.add(self)

    def load(self) -> None:
        """Call the `loaders`. The command line and worker processes do so; a web server does not."""
        for load in self.loaders:
            load()

    def adopt(self, handle: T) -> T:
        """Return `handle`. If it has a `.sync`, that now leads to this app."""
        if isinstance(getattr(type(handle), "presence", None), Presence):
            vars(handle)["presence"] = self
        return handle

    @contextmanager
    def use(self) -> Generator[Call, None, None]:
        """Yield the call as which a thread that belongs to no node may use the app."""
        with self._lock:
            if Presence.barred is not None:
                raise Presence.barred()
            if not self.tested:
                self.check_engine()
            if not (self.tested or self.running):
                if self._connect is None:
                    raise NotRunning("this handle belongs to no app", hint="get it from a method of the App")
                self._connection.callback(end_idle_threads)
                self._connection.enter_context(own_loop(self._connect()))
            call = (self.tested or self.running)[-1]
            self._users += 1
        try:
            yield call
        finally:
            with self._lock:
                self._users -= 1

    def disconnect(self) -> None:
        """Close the connection that `use` has opened, unless a thread is using it."""
        if not has_loop():
            with self._lock:
                if not self._users:
                    self._connection.close()

    def forget(self) -> None:
        """In the child of a fork: leave alone all that the parent runs."""
        if not (self.running or self.tested or self._lock.locked()):
            return
        _INHERITED.append((self._connection, self.running, self.tested))
        self._lock, self._connection, self._users = threading.Lock(), ExitStack(), 0
        self.running, self.tested = [], []


_ALL: WeakSet[Presence] = WeakSet()
_INHERITED: list[object] = []
"""Kept for ever: their finalizers would act on the sockets of the parent."""


def _each(method: Callable[[Presence], None]) -> Callable[[], None]:
    def call() -> None:
        for presence in tuple(_ALL):
            method(presence)

    return call


atexit.register(_each(Presence.disconnect))
# First of all: any hook may start a collection, and the garbage of the parent can crash the child.
os.register_at_fork(after_in_child=gc.freeze)
# An open SQLite file must not cross a fork, as it would under `gunicorn --preload`.
os.register_at_fork(before=_each(Presence.disconnect), after_in_child=_each(Presence.forget))
