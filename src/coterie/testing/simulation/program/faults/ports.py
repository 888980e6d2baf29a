"""Wrappers of the Store, Log and Wire ports that inject faults into commits, publishes and calls."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial

import msgspec

from coterie._core.kernel.remote_methods import method_in
from coterie._core.node import Ports
from coterie._core.ports.context import Metadata
from coterie._core.ports.log import Log, Record
from coterie._core.ports.store import Commit, Entry, Page, Store
from coterie._core.ports.wire import Channel, Failure, Wire
from coterie.errors import CoterieError, Outcome, Unavailable

from ...errors import own_place
from .aimed import FaultInjector

_PAUSED = "is paused"
_HELD_UP = "is held up"
_REFUSED = "is refused"
_LOST = "loses the answer"
_LATE = "gives up a request that arrives late"
_KILLED_BEFORE = "is killed before its request"
_KILLED_AFTER = "is killed before the answer"
_CLIENT_FAULTS = (_LOST, _REFUSED, _LATE, _HELD_UP, _PAUSED)
_NODE_FAULTS = (*_CLIENT_FAULTS, _KILLED_BEFORE, _KILLED_AFTER)

_SEPARATE_STEPS = 8
"""Only a workflow's first steps are separate fault sites, or each round of a loop would count as rare."""
_BLOCKS = frozenset({"actor", "journal", "lock", "reply", "schedule", "topic", "workflow"})
"""The components whose internal commits get faults, because the program's code runs between those commits."""


def with_faults(ports: Ports, injector: FaultInjector, host: str) -> Ports:
    """Wrap the `ports` of `host`, so that its requests are subject to injected faults."""
    sender = _Sender(injector, host)
    return msgspec.structs.replace(
        ports,
        store=_Store(ports.store, sender),
        log=ports.log and _Log(ports.log, sender),
        wire=_Wire(ports.wire, sender),
    )


class _Sender:
    """Sends the requests of one host, and injects delays and faults into them."""

    def __init__(self, injector: FaultInjector, host: str) -> None:
        self._injector = injector
        self._host = host
        self._late: list[asyncio.Task[None]] = []

    async def send_with_delays[T](self, send: Callable[[], Awaitable[T]]) -> T:
        """Send a request with random delays before and after it, to provoke races."""
        delay_s = self._injector.delay_s(self._host)
        if delay_s:
            await asyncio.sleep(delay_s)
        response = await send()
        delay_s = self._injector.delay_s(self._host)
        if delay_s:
            await asyncio.sleep(delay_s)
        return response

    async def send_with_faults[T](self, site: str, send: Callable[[], Awaitable[T]]) -> T:
        """Send a request that has side effects, and possibly inject a fault into it."""
        injector = self._injector
        host = self._host
        actions = _NODE_FAULTS if injector.is_node(host) else _CLIENT_FAULTS
        fault = injector.draw(host, site, actions, brief=(_REFUSED, _LOST))
        if fault is None:
            return await self.send_with_delays(send)
        if fault.action == _HELD_UP:
            await injector.end_of(fault).wait()
            return await send()
        if fault.action == _PAUSED:
            injector.pause(host, fault)
            await asyncio.sleep(0)
            return await send()
        if fault.action == _REFUSED:
            raise Unavailable("the request could not be sent", outcome=Outcome.NOT_APPLIED)
        if fault.action == _LATE:
            self._late.append(
                asyncio.create_task(_send_and_drop_response(send, after=injector.end_of(fault)))
            )
        elif fault.action != _KILLED_BEFORE:
            await _send_and_drop_response(send)
        if fault.action in {_KILLED_BEFORE, _KILLED_AFTER}:
            injector.kill(host, fault)
            await asyncio.sleep(0)
        raise Unavailable("the connection was lost before the response arrived", outcome=Outcome.UNKNOWN)


async def _send_and_drop_response(
    send: Callable[[], Awaitable[object]], after: asyncio.Event | None = None
) -> None:
    if after is not None:
        await after.wait()
    with suppress(CoterieError, Failure):
        await send()


class _Port[P]:
    """The base class of the port wrappers. It delegates all methods that are not overridden."""

    def __init__(self, inner: P, sender: _Sender) -> None:
        self._inner = inner
        self._sender = sender

    def __getattr__(self, name: str) -> object:
        return getattr(self._inner, name)


class _Store(_Port[Store]):
    def get(self, key: str) -> Awaitable[Entry | None]:
        return self._read(key, partial(self._inner.get, key))

    def scan(self, prefix: str, *, after: str = "", limit: int = 1000) -> Awaitable[Page]:
        return self._read(prefix, partial(self._inner.scan, prefix, after=after, limit=limit))

    def _read[T](self, key: str, read: Callable[[], Awaitable[T]]) -> Awaitable[T]:
        if key.partition("/")[2].startswith("map/"):
            return self._sender.send_with_delays(read)
        return read()

    async def commit(self, commit: Commit) -> int:
        send = partial(self._inner.commit, commit)
        site = _site_of(commit)
        if not site:
            return await send()
        return await self._sender.send_with_faults(site, send)


def _with_caller(operation: str) -> str:
    """Append the name of the program's calling function to the description of an operation.

    The line number is left out, so that a seed still reproduces a failure after a comment is added.
    """
    function = own_place().rpartition(" in ")[2]
    return f"{operation} in {function}" if function else operation


def _site_of(commit: Commit) -> str:
    """Name a commit's fault site after its maps, workflow step or component. Return "" for no faults."""
    puts = [put.key.split("/") for put in commit.puts]
    deletes = [key.split("/") for key in commit.deletes]
    changes = []
    for verb, maps in (("writes", _maps(puts)), ("deletes from", _maps(deletes))):
        if maps:
            changes.append(f"{verb} {maps}")
    if changes:
        return _with_caller(f"a commit that {' and '.join(changes)}")
    match [*puts, *deletes]:
        case [[_, "workflow", "log", name, *_, step]] if step.isdecimal() and int(step) <= _SEPARATE_STEPS:
            return f"the commit of step {int(step)} of {name}"
        case [[_, block, *_], *_] if block in _BLOCKS:
            return f"a commit of Coterie's {block} records"
    return ""


def _maps(keys: Iterable[list[str]]) -> str:
    return ", ".join(sorted({key[2] for key in keys if key[1:2] == ["map"]}))


class _Log(_Port[Log]):
    async def append(self, topic: str, partition: int, records: Sequence[Record]) -> int:
        send = partial(self._inner.append, topic, partition, records)
        return await self._sender.send_with_faults(_with_caller(f"a publish to {topic}"), send)


class _Wire(_Port[Wire]):
    def connect(self, address: str) -> _Channel:
        return _Channel(self._inner.connect(address), self._sender)


class _Channel(_Port[Channel]):
    async def request(
        self, target: str, body: bytes, *, timeout_s: float, metadata: Metadata | None = None
    ) -> bytes:
        send = partial(self._inner.request, target, body, timeout_s=timeout_s, metadata=metadata)
        if target.startswith("_"):  # Coterie's internal requests get no aimed faults.
            return await send()
        return await self._sender.send_with_faults(_with_caller(f"a call of {method_in(target)}"), send)
