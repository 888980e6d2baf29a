"""Wrappers of the Store and Wire ports that record operations in a `SimulationHistory`."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import aclosing
from contextvars import ContextVar
from typing import Any

import msgspec

from coterie._core.kernel.remote_methods import method_in
from coterie._core.node import Ports
from coterie._core.ports.context import Metadata
from coterie._core.ports.store import Change, ChangeBatch, Commit, Entry, Page, Store, StoreGuarantees, Watch
from coterie._core.ports.wire import Channel, Handlers, Listener, Request, Wire, WireGuarantees
from coterie.errors import CoterieError, Outcome

from .entries import FencedWrite, ObservedCall, ObservedRead
from .history import TAG_BYTES, SimulationHistory

SERVED: ContextVar[ObservedCall | None] = ContextVar("served", default=None)
"""The recorded call that the current task is handling, if any."""
_QUIET: ContextVar[bool] = ContextVar("coterie_quiet", default=False)
"""Whether the current task is handling a call that an invariant check made, directly or indirectly."""
_HEADER = b"\x92\xcf"
"""The msgpack prefix of a numbered request: an array of two items, the first of which is a uint64."""
_HEADER_BYTES = len(_HEADER) + 8


class Gate:
    """Blocks clients while it is closed, so that invariants can be checked or time can jump."""

    def __init__(self) -> None:
        self._open: asyncio.Future[None] | None = None

    @property
    def is_closed(self) -> bool:
        return self._open is not None

    def close(self) -> None:
        if self._open is None:
            self._open = asyncio.get_running_loop().create_future()

    def open(self) -> None:
        if self._open is not None:
            self._open.set_result(None)
            self._open = None

    async def passed(self) -> None:
        """Return when the gate is open."""
        while self._open is not None:
            await asyncio.shield(self._open)


def recorded(
    ports: Ports, history: SimulationHistory, host: str, *, gate: Gate | None = None, quiet: bool = False
) -> Ports:
    """Wrap the `ports` of `host` to record their operations.

    Workload clients pass the `gate` that pauses them. The host that checks invariants passes `quiet`.
    """
    return msgspec.structs.replace(
        ports,
        store=RecordedStore(ports.store, history, host, gate),
        wire=RecordedWire(ports.wire, history, host, gate, quiet=quiet),
    )


class RecordedStore:
    """A `Store` that records the reads and writes of the program's maps."""

    def __init__(self, inner: Store, history: SimulationHistory, host: str, gate: Gate | None) -> None:
        self._inner = inner
        self._history = history
        self._host = host
        self._gate = gate
        self.grant: Callable[[float], Coroutine[Any, Any, int]] = inner.grant
        self.renew: Callable[[int], Coroutine[Any, Any, None]] = inner.renew
        self.revoke: Callable[[int], Coroutine[Any, Any, None]] = inner.revoke
        self.close: Callable[[], Coroutine[Any, Any, None]] = inner.close

    @property
    def guarantees(self) -> StoreGuarantees:
        return self._inner.guarantees

    async def _guarded[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Run `work`. On a client, first wait for the gate to open, and count the work as in flight."""
        if self._gate is None:
            return await work()
        await self._gate.passed()
        self._history.enter()
        try:
            return await work()
        finally:
            self._history.leave()

    async def get(self, key: str) -> Entry | None:
        if not key.startswith(self._history.prefix):
            return await self._inner.get(key)
        return await self._guarded(lambda: self._get(key))

    async def _get(self, key: str) -> Entry | None:
        history = self._history
        history.reading(self._host, history.name(key))
        noted = history.begin(self._host, "get", history.name(key))
        kept = history.keep(noted)
        try:
            entry = await self._inner.get(key)
        except BaseException as error:
            history.error(noted, error)
            raise
        plain = None
        label = None
        if entry is not None:
            plain, label = history.saw(entry)
        history.ok(noted, label)
        if kept:
            history.seen.append(ObservedRead(noted, key, 0 if entry is None else entry.version))
        return plain

    async def scan(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page:
        if not prefix.startswith(self._history.prefix):
            return await self._inner.scan(prefix, after=after, limit=limit)
        self._history.reading(self._host, self._history.name(prefix), is_prefix=True)
        page: Page = await self._guarded(lambda: self._inner.scan(prefix, after=after, limit=limit))
        return Page(tuple(self._history.saw(entry)[0] for entry in page.entries), page.revision, page.more)

    async def commit(self, commit: Commit) -> int:
        prefix = self._history.prefix
        keys = (*(put.key for put in commit.puts), *commit.deletes, *(check.key for check in commit.checks))
        if not any(key.startswith(prefix) for key in keys):
            return await self._inner.commit(commit)
        reads = self._history.just_read(commit)
        return await self._guarded(lambda: self._commit(commit, reads))

    async def _commit(self, commit: Commit, reads: dict[str, int]) -> int:
        history = self._history
        tagged, parts, whole = history.prepare(self._host, commit)
        whole.read(reads)
        history.sending(self._host, tagged)
        try:
            revision = await self._inner.commit(tagged)
        except BaseException as error:
            history.not_committed(parts, whole, error)
            raise
        history.committed(parts, whole, revision)
        if whole.writes and parts:
            of_locks = (history.fences[check] for check in commit.checks if check in history.fences)
            history.fenced += [
                FencedWrite(parts[0], fence, revision) for fence in (*commit.fences, *of_locks)
            ]
        return revision

    def watch(self, prefix: str) -> Watch:
        inner = self._inner.watch(prefix)
        return _UntaggedWatch(inner) if prefix.startswith(self._history.prefix) else inner


class _UntaggedWatch(Watch):
    """A watch of a map that strips the write numbers that recording has appended to the values."""

    def __init__(self, inner: Watch) -> None:
        self._inner = inner

    async def __anext__(self) -> ChangeBatch:
        batch = await self._inner.__anext__()
        changes = tuple(
            change if change.value is None else Change(change.key, change.value[:-TAG_BYTES], change.version)
            for change in batch.changes
        )
        return ChangeBatch(batch.revision, changes, batch.snapshot)

    async def aclose(self) -> None:
        await self._inner.aclose()


class RecordedWire:
    """A `Wire` whose requests carry a number, by which the caller's and the handler's side are matched."""

    def __init__(
        self, inner: Wire, history: SimulationHistory, host: str, gate: Gate | None, *, quiet: bool
    ) -> None:
        self._inner = inner
        self._history = history
        self._host = host
        self._gate = gate
        self._quiet = quiet
        self.close: Callable[[], Coroutine[Any, Any, None]] = inner.close

    @property
    def guarantees(self) -> WireGuarantees:
        return self._inner.guarantees

    def connect(self, address: str) -> Channel:
        return _RecordedChannel(
            self._inner.connect(address), self._history, self._host, self._gate, quiet=self._quiet
        )

    async def listen(self, address: str, handlers: Handlers) -> Listener:
        history = self._history
        host = self._host

        async def request(received: Request) -> bytes:
            call = history.called(_strip_number(received))
            if call is None:
                return await handlers.request(received)
            ran = history.begin(host, "handle", call.key)
            call.handled.append(ran)
            _QUIET.set(call.quiet)
            SERVED.set(call)
            if not call.quiet:
                history.enter()
            try:
                reply = await handlers.request(received)
            except BaseException as error:
                history.error(ran, error)
                raise
            finally:
                if not call.quiet:
                    history.leave()
            history.ok(ran)
            return reply

        async def stream(received: Request) -> AsyncGenerator[bytes]:
            streamed = history.streamed(_strip_number(received))
            if streamed is None:
                async with aclosing(handlers.stream(received)) as items:
                    async for item in items:
                        yield item
                return
            ran = history.begin(host, "handle", streamed.noted.key)
            streamed.handled.append(ran)
            try:
                async with aclosing(handlers.stream(received)) as items:
                    async for item in items:
                        streamed.under_way.append(bytes(item))
                        yield item
            except BaseException as error:
                history.error(ran, error)
                raise
            history.ok(ran)
            streamed.sent_all = True

        return await self._inner.listen(
            address, msgspec.structs.replace(handlers, request=request, stream=stream)
        )


def _strip_number(received: Request) -> int:
    """Strip the call number from the body of a request, and return the number."""
    body = bytes(received.body)
    received.body = body[_HEADER_BYTES:]
    return int.from_bytes(body[len(_HEADER) : _HEADER_BYTES], "big")


class _RecordedChannel:
    def __init__(
        self, inner: Channel, history: SimulationHistory, host: str, gate: Gate | None, *, quiet: bool
    ) -> None:
        self._inner = inner
        self._history = history
        self._host = host
        self._gate = gate
        self._quiet = quiet
        self.address = inner.address
        self.datagram = inner.datagram
        self.wait_lost = inner.wait_lost
        self.close = inner.close

    @property
    def pending(self) -> int:
        return self._inner.pending

    async def request(
        self, target: str, body: bytes, *, timeout_s: float, metadata: Metadata | None = None
    ) -> bytes:
        if target.startswith("_"):
            return await self._inner.request(
                target, _with_number(0, body), timeout_s=timeout_s, metadata=metadata
            )
        if self._gate is not None:
            await self._gate.passed()
        history = self._history
        call = history.call(
            self._host, method_in(target), self.address.partition(":")[0], quiet=self._quiet or _QUIET.get()
        )
        counted = self._gate is not None
        if counted:
            history.enter()
        try:
            reply = await self._inner.request(
                target, _with_number(call.number, body), timeout_s=timeout_s, metadata=metadata
            )
        except BaseException as error:
            history.error(call, error)
            call.refused = isinstance(error, CoterieError) and error.outcome is Outcome.NOT_APPLIED
            raise
        finally:
            if counted:
                history.leave()
        history.ok(call)
        if metadata is not None and metadata.idempotency_key is not None:
            keyed = history.under(method_in(target), metadata.idempotency_key, metadata.principal)
            keyed.replies.append((call, bytes(reply)))
        return reply

    async def stream(
        self, target: str, body: bytes, *, timeout_s: float | None, metadata: Metadata | None = None
    ) -> AsyncGenerator[bytes]:
        history = self._history
        streamed = None
        if not target.startswith("_"):
            streamed = history.stream(self._host, method_in(target), self.address.partition(":")[0])
        packed = _with_number(streamed.number if streamed else 0, body)
        found = self._inner.stream(target, packed, timeout_s=timeout_s, metadata=metadata)
        try:
            async with aclosing(found) as items:  # type: ignore[type-var]  # it has what the port says
                async for item in items:
                    if streamed is not None:
                        streamed.got(bytes(item))
                    yield item
        except BaseException as error:
            if streamed is not None:
                history.error(streamed.noted, error)
            raise
        if streamed is not None:
            history.ok(streamed.noted, streamed.received)
            streamed.check_complete()


def _with_number(number: int, body: bytes) -> bytes:
    return _HEADER + number.to_bytes(8, "big") + bytes(body)
