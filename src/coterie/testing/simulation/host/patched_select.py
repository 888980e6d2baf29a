"""Waiting for several sockets at once in a thread: `select`, `poll`, selectors, and an event loop."""

import asyncio
import select
import selectors
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from ..network.sockets import Wakeup, wait_for_sockets
from .environment import Environment
from .patches import Patches

if TYPE_CHECKING:
    from _typeshed import FileDescriptorLike


_EVENTS = {"readable": select.POLLIN, "writable": select.POLLOUT}


def patch(patches: Patches) -> None:
    """Make `select`, `poll` and selectors work on simulated sockets."""
    patches.simulate(select, {"select": _select, "poll": _Poll})
    for name in ("DefaultSelector", "PollSelector", "SelectSelector"):
        patches.simulate_class(selectors, name, _Selector, _Selector)
    patches.simulate(asyncio.events, {"new_event_loop": lambda here, _original: _ThreadLoop(here)})


def _ready(
    here: Environment,
    wanted: Iterable[tuple[FileDescriptorLike, str]],
    timeout_s: float | None,
    woken: Wakeup | None = None,
) -> list[tuple[Any, str]]:
    """Wait until some `wanted` pairs of a file and "readable" or "writable" are ready, and return them."""
    sockets = {(each, what): here.descriptors.open.get(_number(each)) for each, what in wanted}
    wait_for_sockets([(sock, what) for (_, what), sock in sockets.items() if sock], timeout_s, woken)
    return [(each, what) for (each, what), sock in sockets.items() if sock and getattr(sock, what)]


def _number(file: FileDescriptorLike) -> int:
    return file if isinstance(file, int) else file.fileno()


def _are_real(here: Environment, files: Iterable[FileDescriptorLike]) -> bool:
    return {_number(each) in here.descriptors.open for each in files} == {False}


def _select(here: Environment, original: Callable[..., object], *args: Any) -> object:
    reading, writing, _exceptional, *rest = args
    timeout_s = rest[0] if rest else None
    if _are_real(here, (*reading, *writing)):
        return original(*args)
    return _select_simulated(here, reading, writing, timeout_s)


def _select_simulated(
    here: Environment,
    reading: Iterable[FileDescriptorLike],
    writing: Iterable[FileDescriptorLike],
    timeout_s: float | None,
    wakeup: Wakeup | None = None,
) -> tuple[list[FileDescriptorLike], list[FileDescriptorLike], list[FileDescriptorLike]]:
    """Like `select.select`, for simulated sockets."""
    wanted = [(file, "readable") for file in reading] + [(file, "writable") for file in writing]
    ready = _ready(here, wanted, timeout_s, wakeup)
    readable = [file for file, event in ready if event == "readable"]
    writable = [file for file, event in ready if event == "writable"]
    return readable, writable, []


class _Poll:
    def __init__(self, here: Environment, original: Callable[[], select.poll]) -> None:
        self._here = here
        self._real = original()
        self._masks: dict[int, int] = {}

    def register(self, file: FileDescriptorLike, mask: int = select.POLLIN | select.POLLOUT) -> None:
        self._masks[_number(file)] = mask
        self._real.register(file, mask)

    modify = register

    def unregister(self, file: FileDescriptorLike) -> None:
        del self._masks[_number(file)]
        self._real.unregister(file)

    def poll(self, timeout_ms: float | None = None) -> list[tuple[int, int]]:
        if not self._masks or _are_real(self._here, self._masks):
            return self._real.poll(timeout_ms)
        wanted: list[tuple[int, str]] = []
        for fd, mask in self._masks.items():
            wanted.extend((fd, event) for event, bit in _EVENTS.items() if mask & bit)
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

    def _select(
        self, reading: Iterable[int], writing: Iterable[int], _: object, timeout: float | None
    ) -> object:
        return _select_simulated(self._here, reading, writing, timeout, self.wakeup)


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
