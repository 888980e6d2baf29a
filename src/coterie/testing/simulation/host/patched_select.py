"""Waiting for several sockets at once in a thread: `select`, `poll`, selectors, and an event loop."""

from __future__ import annotations

import asyncio
import select
import selectors
from collections.abc import Callable, Iterable
from typing import Any

from ..network.sockets import Wakeup, wait_for_sockets
from .environment import Environment
from .patches import Patches

__all__ = ["patch"]

_EVENTS = {"readable": select.POLLIN, "writable": select.POLLOUT}


def patch(patches: Patches) -> None:
    """Let these wait for simulated sockets. Real descriptors alone are left to the system."""
    patches.simulate(select, {"select": _select, "poll": _Poll})
    for name in ("DefaultSelector", "PollSelector", "SelectSelector"):
        patches.simulate_class(selectors, name, _Selector, _Selector)
    patches.simulate(asyncio.events, {"new_event_loop": lambda here, _original: _ThreadLoop(here)})


def _ready(
    here: Environment, wanted: Iterable[tuple[Any, str]], timeout_s: float | None, woken: Wakeup | None = None
) -> list[tuple[Any, str]]:
    """Return those of the files or descriptors that are "readable" or "writable", once there are any."""
    sockets = {(each, what): here.descriptors.open.get(_number(each)) for each, what in wanted}
    wait_for_sockets([(sock, what) for (_, what), sock in sockets.items() if sock], timeout_s, woken)
    return [(each, what) for (each, what), sock in sockets.items() if sock and getattr(sock, what)]


def _number(file: Any) -> int:
    return file if isinstance(file, int) else file.fileno()


def _are_real(here: Environment, files: Iterable[Any]) -> bool:
    return {_number(each) in here.descriptors.open for each in files} == {False}


def _select(here: Environment, original: Any, *args: Any) -> Any:
    reading, writing, _, timeout_s, *_ = *args, None
    if _are_real(here, (*reading, *writing)):
        return original(*args)
    wanted = [(each, "readable") for each in reading] + [(each, "writable") for each in writing]
    ready = _ready(here, wanted, timeout_s)
    return *([each for each, what in ready if what == kind] for kind in _EVENTS), []


class _Poll:
    def __init__(self, here: Environment, original: Callable[[], Any]) -> None:
        self._here, self._real = here, original()
        self._masks: dict[int, int] = {}

    def register(self, file: Any, mask: int = select.POLLIN | select.POLLOUT) -> None:
        self._masks[_number(file)] = mask
        self._real.register(file, mask)

    modify = register

    def unregister(self, file: Any) -> None:
        del self._masks[_number(file)]
        self._real.unregister(file)

    def poll(self, timeout_ms: float | None = None) -> Any:
        if not self._masks or _are_real(self._here, self._masks):
            return self._real.poll(timeout_ms)
        wanted = [(fd, what) for fd, mask in self._masks.items() for what in _EVENTS if mask & _EVENTS[what]]
        found: dict[int, int] = {}
        timeout_s = None if timeout_ms is None or timeout_ms < 0 else timeout_ms / 1000
        for fd, what in _ready(self._here, wanted, timeout_s):
            found[fd] = found.get(fd, 0) | _EVENTS[what]
        return list(found.items())


class _Selector(selectors.SelectSelector):
    def __init__(self, here: Environment) -> None:
        super().__init__()
        self.wakeup = Wakeup()
        self._here = here

    def _select(self, reading: Iterable[int], writing: Iterable[int], _: Any, timeout: float | None) -> Any:
        wanted = [(fd, "readable") for fd in reading] + [(fd, "writable") for fd in writing]
        ready = _ready(self._here, wanted, timeout, self.wakeup)
        return *([fd for fd, what in ready if what == kind] for kind in _EVENTS), []


class _ThreadLoop(asyncio.SelectorEventLoop):
    """asyncio's own loop, for `asyncio.run` in a thread. It needs no pipe to be woken."""

    _selector: _Selector

    def __init__(self, here: Environment) -> None:
        super().__init__(_Selector(here))

    def _write_to_self(self) -> None:
        if self._selector is not None:
            self._selector.wakeup.ring()

    def _make_self_pipe(self) -> None: ...

    def _close_self_pipe(self) -> None: ...
