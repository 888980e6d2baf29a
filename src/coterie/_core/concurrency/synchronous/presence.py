"""Lets a thread find a running node or connection of an app in this process, or open a connection."""

import asyncio
import sys
import threading
import time
from collections.abc import Callable, Generator
from contextlib import AbstractAsyncContextManager, ExitStack, contextmanager
from contextvars import Context, ContextVar
from typing import ClassVar, Final
from weakref import WeakSet

from msgspec.structs import replace

from ...errors import NotRunning
from ...ports.clock import Clock
from ...ports.context import CURRENT, Call, is_detached
from ..native import new_loop, start_thread
from ..threads import ProgramThreads, end_idle_threads
from .framework import Framework
from .hooks import Hooks
from .portal import Portal, has_loop

_JOINED: ContextVar[Call | None] = ContextVar("coterie_joined", default=None)
"""The call that `Presence.join` has made current. Unlike any other, it may be replaced."""


@contextmanager
def own_loop[T](manager: AbstractAsyncContextManager[T]) -> Generator[tuple[T, Call | None]]:
    """Enter `manager` on a new event loop in a new thread. Yield its value, and the call inside it."""
    runner = asyncio.Runner(loop_factory=lambda: new_loop(asyncio.new_event_loop))
    loop = runner.get_loop()
    over = asyncio.Event()

    def run() -> None:
        with runner:
            runner.run(over.wait())

    join = start_thread(run, "coterie-loop")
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
            join()


class Presence:
    """The nodes and connections of one app in this process. If there are none, `use` calls `connect`."""

    barred: ClassVar[Callable[[], Exception] | None] = None
    """Set in a process that must not access the engine. Returns the error that explains why."""

    def __init__(
        self, name: str = "", connect: Callable[[], AbstractAsyncContextManager[object]] | None = None
    ) -> None:
        self.name: str = name
        """The name of the app. Two versions of a program have one name."""
        self._connect = connect
        self.running: list[Call] = []
        """The root calls of the running nodes and connections, oldest first."""
        self.tested: list[Call] = []
        """The root calls of test clusters, which take precedence over `running`."""
        self.hooks: Final = Hooks()
        self.framework: Framework = Framework()
        self._is_outdated = False
        self._lock = threading.Lock()
        self._connection = ExitStack()
        self._users = 0
        _ALL.add(self)

    @property
    def skipped_s(self) -> float:
        """How far the app's test cluster, if it has one, has skipped ahead."""
        clock = self.tested[-1].bindings.get(Clock) if self.tested else None
        return 0.0 if clock is None else clock.skipped_s

    def adopt[T](self, handle: T) -> T:
        """Bind the `.sync` of `handle`, if it has one, to this app, and return `handle`."""
        if isinstance(getattr(type(handle), "_presence", None), Presence):
            vars(handle)["_presence"] = self
        return handle

    def join(self) -> None:
        """Let async code that belongs to no node, such as a web endpoint, use the app's node on its loop."""
        if CURRENT.get(None) is not _JOINED.get() or not has_loop():
            return
        call = self.on_this_loop()
        if call is not None:
            joined = replace(call, acted=False, changing=0)
            CURRENT.set(joined)
            _JOINED.set(joined)

    def is_at_hand(self) -> bool:
        """Call `join`, and return whether async code can use handles directly, without `forwarding`.

        That includes a run of another app, and the context of a stopped node, where handles raise an error.
        """
        self.join()
        here = CURRENT.get(None)
        if here is None or is_detached(here):
            return self._connect is None
        if self._connect is not None and _is_caller_of_another_app(here, self):
            is_in_test = bool(here.bindings[Presence].tested)  # A test must not reach the configured engine.
            return is_in_test and not (self.tested or self.running)
        if here.execution is not None or here.bindings.is_of_this_thread():
            return True
        # The context was copied from a thread, as by Starlette's `TestClient` or by `async_to_sync`.
        return not any(each.bindings is here.bindings for each in (*self.tested, *self.running))

    def on_this_loop(self) -> Call | None:
        """Return the root call of the app's newest node or connection on the running event loop, if any."""
        loop = asyncio.get_running_loop()
        for call in reversed(self.tested or self.running):
            if call.bindings[ProgramThreads].loop is loop:
                return call
        return None

    @contextmanager
    def use(self) -> Generator[Call]:
        """Yield the call under which a thread that belongs to no node can use the app."""
        self.framework.before_connect()  # Declarations take the lock, and imports may query a database.
        with self._lock:
            if Presence.barred is not None:
                raise Presence.barred()
            if not self.tested:
                self.framework.check_engine()
            if self._is_outdated and not self._users:
                self._is_outdated = False
                self._connection.close()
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

    def reconnect_when_idle(self) -> None:
        """Let `use` replace its connection, which predates some declarations."""
        self._is_outdated = bool(self.running)

    def disconnect(self) -> None:
        """Close the connection that `use` has opened, unless a thread is using it."""
        if not has_loop():
            with self._lock:
                if not self._users:
                    self._connection.close()

    def forget(self) -> None:
        """In a forked child, abandon the parent's nodes and connections without closing them."""
        if not (self.running or self.tested or self._lock.locked()):
            return
        _INHERITED.append((self._connection, self.running, self.tested))
        self._lock = threading.Lock()
        self._connection = ExitStack()
        self._users = 0
        self.running = []
        self.tested = []


def attached(root: Call) -> Call:
    """Return the call under which the current code uses the node or connection whose root call is `root`."""
    here = CURRENT.get(None)
    if here is not None and here.bindings is root.bindings:
        return here
    call = replace(root, acted=False, changing=0)
    if here is None or not (is_detached(here) or _is_caller_of_another_app(here, root.bindings[Presence])):
        return call
    deadline = root.deadline
    if here.deadline is not None:
        deadline = root.bindings[ProgramThreads].loop.time() + here.deadline - detached_time()
    return replace(call, deadline=deadline, metadata=here.metadata, key=here.key)


def _is_caller_of_another_app(here: Call, presence: Presence) -> bool:
    """Return whether code that is no run belongs to another app, as in nested `connect` blocks."""
    return here.execution is None and (here.bindings.get(Presence) or presence).name != presence.name


def detached_time() -> float:
    """Return the time on the clock of a detached call's deadline."""
    return asyncio.get_running_loop().time() if has_loop() else time.monotonic()


_ALL: WeakSet[Presence] = WeakSet()
_INHERITED: list[object] = []
"""Objects inherited through a fork.

They are never freed, as their finalizers would use the parent's sockets.
"""


def join_only_app() -> None:
    """Like `Presence.join`, for code without a handle. It does nothing unless one app runs on this loop."""
    if CURRENT.get(None) is None and has_loop():
        running = [presence for presence in tuple(_ALL) if presence.on_this_loop() is not None]
        if len(running) == 1:
            running[0].join()


def disconnect_all() -> None:
    """Close the connections that were opened implicitly, for all apps."""
    for presence in tuple(_ALL):
        presence.disconnect()


def forget_all() -> None:
    """In a forked child, drop the parent's nodes and connections, for all apps."""
    for presence in tuple(_ALL):
        presence.forget()
