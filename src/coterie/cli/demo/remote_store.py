"""A Store and a Log behind a socket. The demo needs no database server, but a file cannot be partitioned."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Sequence
from typing import Any, cast

from msgspec.msgpack import decode, encode

from ...errors import Conflict, DeadlineExceeded, Fenced, LeaseLost, NotFound, Outcome, Unavailable
from ...ports.log import Bounds, Log, LogGuarantees, Record, Segment
from ...ports.store import Batch, Commit, Entry, Page, Store, StoreGuarantees, Watch
from ...ports.wire import Channel, Failure, Handlers, Request

__all__ = ["RemoteLog", "RemoteStore", "handlers_of"]

_TIMEOUT_S = 2.0
_ERRORS = {each.code: each for each in (Conflict, Fenced, LeaseLost, NotFound)}


def handlers_of(store: Store, log: Log) -> Handlers:
    """Return what answers a `RemoteStore` and a `RemoteLog`."""

    async def request(asked: Request) -> bytes:
        if asked.target == "commit":
            return encode(await store.commit(decode(asked.body, type=Commit)))
        if asked.target == "scan":
            prefix, after, limit = decode(asked.body)
            return encode(await store.scan(prefix, after=after, limit=limit))
        if asked.target == "append":
            return encode(await log.append(*decode(asked.body, type=tuple[str, int, list[Record]])))
        if asked.target == "read":
            *place, limit = decode(asked.body)
            return encode(await log.read(*place, limit=limit))
        if asked.target in {"create", "wait", "bounds", "trim"}:
            return encode(await getattr(log, asked.target)(*decode(asked.body)))
        others: dict[str, Any] = {name: getattr(store, name) for name in ("get", "grant", "renew", "revoke")}
        return encode(await others[asked.target](decode(asked.body)))

    async def stream(asked: Request) -> AsyncGenerator[bytes, None]:
        async with store.watch(asked.body.decode()) as batches:
            async for batch in batches:
                yield encode(batch)

    return Handlers(request=request, stream=stream)


class RemoteStore:
    """The Store at the other end of `channel`."""

    def __init__(self, channel: Channel, guarantees: StoreGuarantees) -> None:
        self._channel = channel
        self.guarantees = guarantees

    async def _call(self, method: str, argument: object) -> bytes:
        reply = self._channel.request(method, encode(argument), timeout_s=_TIMEOUT_S)
        return await _translated(reply, Outcome.NOT_APPLIED if method in {"get", "scan"} else Outcome.UNKNOWN)

    async def get(self, key: str) -> Entry | None:
        return cast("Entry | None", decode(await self._call("get", key), type=Entry | None))

    async def scan(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page:
        return decode(await self._call("scan", (prefix, after, limit)), type=Page)

    async def commit(self, commit: Commit) -> int:
        return decode(await self._call("commit", commit), type=int)

    async def grant(self, ttl_s: float) -> int:
        return decode(await self._call("grant", ttl_s), type=int)

    async def renew(self, lease: int) -> None:
        await self._call("renew", lease)

    async def revoke(self, lease: int) -> None:
        await self._call("revoke", lease)

    def watch(self, prefix: str) -> Watch:
        return _RemoteWatch(self._channel, prefix)

    async def close(self) -> None:
        await self._channel.close()


class RemoteLog:
    """What eventual and causal maps need of the Log at the other end of `channel`."""

    def __init__(self, channel: Channel, guarantees: LogGuarantees) -> None:
        self._channel = channel
        self.guarantees = guarantees

    async def _call(self, method: str, *arguments: object, timeout_s: float = _TIMEOUT_S) -> bytes:
        reply = self._channel.request(method, encode(arguments), timeout_s=timeout_s)
        return await _translated(reply, Outcome.UNKNOWN)

    async def create(self, topic: str, partitions: int) -> None:
        await self._call("create", topic, partitions)

    async def append(self, topic: str, partition: int, records: Sequence[Record]) -> int:
        return decode(await self._call("append", topic, partition, records), type=int)

    async def read(self, topic: str, partition: int, offset: int, *, limit: int = 1000) -> Segment:
        return decode(await self._call("read", topic, partition, offset, limit), type=Segment)

    async def wait(self, topic: str, partition: int, offset: int) -> None:
        await self._call("wait", topic, partition, offset, timeout_s=3600)

    async def bounds(self, topic: str, partition: int) -> Bounds:
        return decode(await self._call("bounds", topic, partition), type=Bounds)

    async def trim(self, topic: str, partition: int, before: int) -> None:
        await self._call("trim", topic, partition, before)


class _RemoteWatch(Watch):
    def __init__(self, channel: Channel, prefix: str) -> None:
        bodies = channel.stream("watch", prefix.encode(), timeout_s=None)
        self._bodies = cast("AsyncGenerator[bytes, None]", bodies)

    async def __anext__(self) -> Batch:
        return decode(await _translated(anext(self._bodies), Outcome.NOT_APPLIED), type=Batch)

    async def aclose(self) -> None:
        await self._bodies.aclose()


async def _translated(reply: Awaitable[bytes], outcome: Outcome) -> bytes:
    try:
        return await reply
    except Failure as failure:
        raise _ERRORS.get(failure.code, Unavailable)(failure.message, outcome=failure.outcome) from None
    except (DeadlineExceeded, Unavailable) as error:
        raise Unavailable("the database does not answer", outcome=outcome) from error
