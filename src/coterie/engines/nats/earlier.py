"""Reads the store of an earlier format, so that its data can be copied.

There, each client applied all messages of one stream to a state of its own. When the stream grew too long, an
image of that state, in a second stream, took the place of its beginning.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import AsyncIterator

import msgspec

from ...errors import CorruptData, Unsupported
from ...ports.clock import Clock
from ...ports.codec import UNREADABLE
from ...ports.entropy import Entropy
from ...ports.store import Check, Commit, Entry, Fence, Page, Put
from .config import NatsConfig
from .engine import NatsEngine, has_earlier_store
from .guarantees import guarantees
from .jetstream import JetStream, StoredMessage
from .log import NatsLog
from .store import NatsStore

__all__ = ["EarlierState", "open_earlier"]

_AT_ONCE = 64


class _Operation(msgspec.Struct, array_like=True):
    """What a client asked for. Other kinds than these change no entry."""


class _Changes(msgspec.Struct, array_like=True):
    """A commit. What comes after these four does not matter here."""

    puts: tuple[Put, ...]
    deletes: tuple[str, ...]
    checks: tuple[Check, ...]
    fences: tuple[Fence, ...]


class _Commit(_Operation, tag="c"):
    commit: _Changes


class _Grant(_Operation, tag="g"):
    ttl_ms: int


class _Renew(_Operation, tag="n"):
    lease: int


class _Revoke(_Operation, tag="r"):
    lease: int


class _End(_Operation, tag="e"):
    """Ends a lease that was not renewed more often than this."""

    lease: int
    renewals: int


class _Barrier(_Operation, tag="f"): ...


class _Message(msgspec.Struct, array_like=True):
    """The `number`th message of a client, which has finished with all before `oldest`."""

    client: str
    number: int
    oldest: int
    operations: tuple[_Commit | _Grant | _Renew | _Revoke | _End | _Barrier, ...]


class _Lease(msgspec.Struct, array_like=True):
    ttl_ms: int
    renewals: int


class _Session(msgspec.Struct, array_like=True):
    oldest: int
    done: list[int]


class _Image(msgspec.Struct, array_like=True):
    revision: int = 0
    last_lease: int = 0
    entries: list[tuple[str, bytes, int, int]] = []
    tokens: dict[str, int] = {}
    leases: dict[int, _Lease] = {}
    sessions: dict[str, _Session] = {}


class _Mark(msgspec.Struct, array_like=True):
    """Where the image of everything up to `sequence` is."""

    sequence: int
    first: int
    count: int


class EarlierState:
    """The state that the clients had after the same messages."""

    def __init__(self, image: bytes = b"") -> None:
        found = msgspec.msgpack.decode(image, type=_Image) if image else _Image()
        self.revision: int = found.revision
        self.entries: dict[str, Entry] = {row[0]: Entry(*row) for row in found.entries}
        self._last_lease = found.last_lease
        self._tokens, self._leases, self._sessions = found.tokens, found.leases, found.sessions
        self._held: defaultdict[int, set[str]] = defaultdict(set)
        for entry in self.entries.values():
            self._held[entry.lease].add(entry.key)

    def apply(self, data: bytes) -> None:
        """Apply a message, unless it is a copy of an earlier one."""
        message = msgspec.msgpack.decode(data, type=_Message)
        if message.number and not self._is_new(message):
            return
        for operation in message.operations:
            match operation:
                case _Commit(_Changes(puts, deletes, checks, fences)):
                    if self._passes(puts, checks, fences):
                        self._write(puts, deletes)
                        self._tokens |= {fence.name: fence.token for fence in fences}
                case _Grant(ttl_ms):
                    self._last_lease += 1
                    self._leases[self._last_lease] = _Lease(ttl_ms, 0)
                case _Renew(lease) if lease in self._leases:
                    self._leases[lease].renewals += 1
                case _Revoke(lease) if lease in self._leases:
                    self._end(lease)
                case _End(lease, renewals) if lease in self._leases:
                    if self._leases[lease].renewals == renewals:
                        self._end(lease)

    def _is_new(self, message: _Message) -> bool:
        session = self._sessions.setdefault(message.client, _Session(0, []))
        session.oldest = max(session.oldest, message.oldest)
        if message.number < session.oldest or message.number in session.done:
            return False
        session.done = [number for number in session.done if number >= session.oldest] + [message.number]
        return True

    def _passes(self, puts: tuple[Put, ...], checks: tuple[Check, ...], fences: tuple[Fence, ...]) -> bool:
        return (
            all(fence.token >= self._tokens.get(fence.name, fence.token) for fence in fences)
            and all(self._version(check.key) == check.version for check in checks)
            and all(not put.lease or put.lease in self._leases for put in puts)
        )

    def _version(self, key: str) -> int:
        return self.entries[key].version if key in self.entries else 0

    def _write(self, puts: tuple[Put, ...], deletes: tuple[str, ...]) -> None:
        gone = [key for key in deletes if key in self.entries]
        if not puts and not gone:
            return
        self.revision += 1
        for key in (*gone, *(put.key for put in puts)):
            if (old := self.entries.pop(key, None)) is not None:
                self._held[old.lease].discard(key)
        for put in puts:
            self.entries[put.key] = Entry(put.key, put.value, self.revision, put.lease)
            self._held[put.lease].add(put.key)

    def _end(self, lease: int) -> None:
        del self._leases[lease]
        self._write((), tuple(self._held[lease]))


class _EarlierStore(NatsStore):
    """A store that can only be read."""

    def __init__(self, engine: NatsEngine, state: EarlierState) -> None:
        super().__init__(engine, guarantees(replicas=1, synced=False)[0])
        self._state = state
        self._keys = sorted(state.entries)

    async def entry(self, key: str) -> Entry | None:
        return self._state.entries.get(key)

    async def page(self, prefix: str, after: str, limit: int) -> Page:
        first = max(bisect_left(self._keys, prefix), bisect_right(self._keys, after))
        keys = [key for key in self._keys[first : first + limit + 1] if key.startswith(prefix)]
        entries = tuple(self._state.entries[key] for key in keys[:limit])
        return Page(entries, self._state.revision, more=len(keys) > limit)

    async def apply(self, commit: Commit) -> int:
        if commit != Commit():
            raise Unsupported("data of an earlier format can only be read")
        return self._state.revision

    async def close(self) -> None: ...


class _EarlierEngine(NatsEngine):
    async def _open(self) -> None:
        state = await _read_state(self.jetstream, f"{self.config.prefix}-store")
        self.replicas = self.config.replicas or (3 if self.jetstream.clustered else 1)
        self.store = _EarlierStore(self, state)
        self.log = NatsLog(self, guarantees(replicas=1, synced=False)[1])


async def _read_state(jetstream: JetStream, name: str) -> EarlierState:
    """Return the state after all messages of the stream `name`. No client may write meanwhile."""
    marked = await jetstream.read(name, {"last_by_subj": f"{name}.mark"})
    try:
        mark = _Mark(0, 1, 0) if marked is None else msgspec.msgpack.decode(marked.data, type=_Mark)
        images = _messages(jetstream, f"{name}-images", mark.first, mark.first + mark.count)
        state = EarlierState(b"".join([message.data async for message in images]))
        end = int((await jetstream.state(name))["last_seq"]) + 1
        async for message in _messages(jetstream, name, mark.sequence + 1, end):
            if message.subject == f"{name}.log":
                state.apply(message.data)
    except UNREADABLE as error:
        raise CorruptData(f"the stream {name!r} holds what is no commit: {error}") from error
    return state


async def _messages(jetstream: JetStream, name: str, first: int, end: int) -> AsyncIterator[StoredMessage]:
    for start in range(first, end, _AT_ONCE):
        part = range(start, min(start + _AT_ONCE, end))
        for message in await asyncio.gather(*(jetstream.read(name, {"seq": each}) for each in part)):
            if message is None:
                raise CorruptData(f"a message of the stream {name!r} between {first} and {end} is gone")
            yield message


async def open_earlier(url: str, *, clock: Clock, entropy: Entropy) -> NatsEngine | None:
    """Open the data of an earlier format, only to read it. Returns None if there is none."""
    config = NatsConfig.from_url(url)
    jetstream = JetStream(config, entropy)
    await jetstream.open()
    try:
        if not await has_earlier_store(jetstream, f"{config.prefix}-store"):
            return None
    finally:
        await jetstream.close()
    return await _EarlierEngine.open(config, entropy)
