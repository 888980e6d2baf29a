"""Ports that bring about the faults which `Aim` draws for commits, publishes and calls."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Generic, TypeVar

import msgspec

from coterie._core.node import Ports
from coterie._core.ports.context import Metadata
from coterie._core.ports.log import Log, Record
from coterie._core.ports.store import Commit, Entry, Page, Store
from coterie._core.ports.wire import Channel, Failure, Wire
from coterie.errors import CoterieError, Outcome, Unavailable

from ..errors import own_place
from .aim import Aim

__all__ = ["aimed"]

T = TypeVar("T")
P = TypeVar("P")

_PAUSED = "is paused"
_HELD_UP = "is held up"
_REFUSED = "is refused"
_LOST = "loses the answer"
_LATE = "gives up a request that arrives late"
_KILLED_BEFORE = "is killed before its request"
_KILLED_AFTER = "is killed before the answer"
_OF_CLIENTS = (_LOST, _REFUSED, _LATE, _HELD_UP, _PAUSED)
_OF_NODES = (*_OF_CLIENTS, _KILLED_BEFORE, _KILLED_AFTER)

_STEPS_APART = 8
"""The later steps of a workflow are one site, or each round of a loop would count as a rare one."""
_BLOCKS = frozenset({"actor", "journal", "lock", "reply", "schedule", "topic", "workflow"})
"""The blocks whose own records are aimed at: the program's code runs between their commits."""


def aimed(ports: Ports, aim: Aim, host: str) -> Ports:
    """Return `ports` of `host` that suffer from aimed faults."""
    sender = _Sender(aim, host)
    return msgspec.structs.replace(
        ports,
        store=_Store(ports.store, sender),
        log=ports.log and _Log(ports.log, sender),
        wire=_Wire(ports.wire, sender),
    )


class _Sender:
    """Sends the requests of one host."""

    def __init__(self, aim: Aim, host: str) -> None:
        self._aim = aim
        self._host = host
        self._late: list[asyncio.Task[None]] = []

    async def delayed(self, send: Callable[[], Awaitable[T]]) -> T:
        """Send a request. Others may get in just before it, or just after it."""
        if delay_s := self._aim.delay_s(self._host):
            await asyncio.sleep(delay_s)
        answer = await send()
        if delay_s := self._aim.delay_s(self._host):
            await asyncio.sleep(delay_s)
        return answer

    async def exposed(self, site: str, send: Callable[[], Awaitable[T]]) -> T:
        """Send a request that changes something, with the fault that is drawn for it."""
        aim, host = self._aim, self._host
        hit = aim.draw(host, site, _OF_NODES if aim.is_node(host) else _OF_CLIENTS, brief=(_REFUSED, _LOST))
        if hit is None:
            return await self.delayed(send)
        if hit.action == _HELD_UP:
            await aim.end_of(hit).wait()
            return await send()
        if hit.action == _PAUSED:
            aim.pause(host, hit)
            await asyncio.sleep(0)
            return await send()
        if hit.action == _REFUSED:
            raise Unavailable("the request could not be sent", outcome=Outcome.NOT_APPLIED)
        if hit.action == _LATE:
            self._late.append(asyncio.create_task(_unanswered(send, after=aim.end_of(hit))))
        elif hit.action != _KILLED_BEFORE:
            await _unanswered(send)
        if hit.action in {_KILLED_BEFORE, _KILLED_AFTER}:
            aim.kill(host, hit)
            await asyncio.sleep(0)
        raise Unavailable("the connection was lost before the answer came", outcome=Outcome.UNKNOWN)


async def _unanswered(send: Callable[[], Awaitable[object]], after: asyncio.Event | None = None) -> None:
    if after is not None:
        await after.wait()
    with suppress(CoterieError, Failure):
        await send()


class _Port(Generic[P]):
    """Passes all that is not aimed at on to the real port."""

    def __init__(self, inner: P, sender: _Sender) -> None:
        self._inner = inner
        self._sender = sender

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)


class _Store(_Port[Store]):
    def get(self, key: str) -> Awaitable[Entry | None]:
        return self._read(key, partial(self._inner.get, key))

    def scan(self, prefix: str, *, after: str = "", limit: int = 1000) -> Awaitable[Page]:
        return self._read(prefix, partial(self._inner.scan, prefix, after=after, limit=limit))

    def _read(self, key: str, read: Callable[[], Awaitable[T]]) -> Awaitable[T]:
        return self._sender.delayed(read) if key.partition("/")[2].startswith("map/") else read()

    async def commit(self, commit: Commit) -> int:
        send, site = partial(self._inner.commit, commit), _site_of(commit)
        return await (self._sender.exposed(site, send) if site else send())


def _here(operation: str) -> str:
    """Add the program's function. Not its line: a universe must repeat after somebody has added a comment."""
    function = own_place().rpartition(" in ")[2]
    return f"{operation} in {function}" if function else operation


def _site_of(commit: Commit) -> str:
    """Return what a commit is for: the maps that it changes, or else a step, or else a block, or nothing."""
    puts, deletes = [put.key.split("/") for put in commit.puts], [key.split("/") for key in commit.deletes]
    changes = [
        f"{verb} {maps}" for verb, maps in (("writes", _maps(puts)), ("deletes from", _maps(deletes))) if maps
    ]
    if changes:
        return _here(f"a commit that {' and '.join(changes)}")
    match [*puts, *deletes]:
        case [[_, "workflow", "log", name, *_, step]] if step.isdecimal() and int(step) <= _STEPS_APART:
            return f"the commit of step {int(step)} of {name}"
        case [[_, block, *_], *_] if block in _BLOCKS:
            return f"a commit of Coterie's {block} records"
    return ""


def _maps(keys: Iterable[list[str]]) -> str:
    return ", ".join(sorted({key[2] for key in keys if key[1:2] == ["map"]}))


class _Log(_Port[Log]):
    async def append(self, topic: str, partition: int, records: Sequence[Record]) -> int:
        send = partial(self._inner.append, topic, partition, records)
        return await self._sender.exposed(_here(f"a publish to {topic}"), send)


class _Wire(_Port[Wire]):
    def connect(self, address: str) -> _Channel:
        return _Channel(self._inner.connect(address), self._sender)


class _Channel(_Port[Channel]):
    async def request(
        self, target: str, body: bytes, *, timeout_s: float, metadata: Metadata | None = None
    ) -> bytes:
        send = partial(self._inner.request, target, body, timeout_s=timeout_s, metadata=metadata)
        if target.startswith("_"):  # Coterie's own
            return await send()
        return await self._sender.exposed(_here(f"a call of {target.partition('(')[0]}"), send)
