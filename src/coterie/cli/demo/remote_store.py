"""A Store behind a socket. The demo needs no database server, but a file cannot be partitioned."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable
from typing import Any, cast

from msgspec.msgpack import decode, encode

from ...errors import Conflict, DeadlineExceeded, Fenced, LeaseLost, Outcome, Unavailable
from ...ports.store import Batch, Commit, Entry, Page, Store, StoreGuarantees, Watch
from ...ports.wire import Channel, Failure, Handlers, Request

__all__ = ["RemoteStore", "handlers_of"]

_TIMEOUT_S = 2.0
_ERRORS = {each.code: each for each in (Conflict, Fenced, LeaseLost)}


def handlers_of(store: Store) -> Handlers:
    """Return what answers a `RemoteStore`."""

    async def request(asked: Request) -> bytes:
        if asked.target == "commit":
            return encode(await store.commit(decode(asked.body, type=Commit)))
        if asked.target == "scan":
            prefix, after, limit = decode(asked.body)
            return encode(await store.scan(prefix, after=after, limit=limit))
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
