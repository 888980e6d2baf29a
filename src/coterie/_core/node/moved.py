"""Serves data that was copied from another engine, with versions that continue from the source's."""

from collections.abc import Callable, Coroutine
from typing import Any

import msgspec
from msgspec.structs import replace

from ..codec import record_decoder
from ..errors import Conflict, Fenced, Outcome, Unavailable
from ..ports.participant import Branch, is_host
from ..ports.store import ABSENT, ChangeBatch, Check, Commit, Entry, Page, Put, Store, StoreGuarantees, Watch
from ..sql.engine_record import engine_id_key
from ..storage.versions import markers_prefix, move_key

type Ends = dict[str, list[tuple[int, int]]]
"""The end offsets of the copy in each partition of each topic: see `MovedLog`."""


class Move(msgspec.Struct, frozen=True, array_like=True):
    """The stored record of a move of an app's data to this engine."""

    base: int
    """The source's last version before the move."""
    done: bool
    """Whether the copy is complete."""
    ends: Ends = {}


_encode = msgspec.msgpack.Encoder().encode
_decode = record_decoder(Move, "a move")


def is_engine_metadata(app: str, key: str) -> bool:
    """Return whether `key` holds metadata about this engine, which a copy must omit."""
    return key.startswith(markers_prefix(app)) or key in {move_key(app), engine_id_key(app)}


async def read_move(store: Store, app: str) -> Move | None:
    """Return the record of the last move of an app; None if there was none."""
    entry = await store.get(move_key(app))
    return None if entry is None else _decode(entry.value)


async def write_move(store: Store, app: str, move: Move) -> None:
    """Write the record of a move."""
    await store.commit(Commit((Put(move_key(app), _encode(move)),)))


async def serve_moved(store: Store, app: str) -> Store:
    """Return the Store for an app, wrapped in a `MovedStore` if the app's data was copied.

    Raises `Unavailable` while the move is unfinished, because a node would see only part of the data.
    """
    move = await read_move(store, app)
    if move is None:
        return store
    if not move.done:
        raise Unavailable(
            f"the copy of the data of {app!r} to this engine is not complete",
            hint="run `coterie data copy` again",
            outcome=Outcome.NOT_APPLIED,
        )
    return MovedStore(store, move.base)


_BEFORE = "is from before the data was copied"


def _rebased(commit: Commit, base: int) -> Commit:
    """Translate `commit` to the engine's own versions. Raises `Conflict` for a pre-move version."""
    if not base or not (commit.checks or commit.ranges):
        return commit
    for check in commit.checks:
        if check.version != ABSENT and check.version <= base:
            raise Conflict(
                f"version conflict on the key {check.key!r}: the expected version {check.version} {_BEFORE}"
            )
    checks = (Check(each.key, max(each.version - base, ABSENT)) for each in commit.checks)
    ranges = (replace(each, revision=max(each.revision - base, 0)) for each in commit.ranges)
    return replace(commit, checks=tuple(checks), ranges=tuple(ranges))


class MovedStore:
    """A `Store` that adds `base` to the versions of another Store.

    Every version is therefore greater than any version from before the move. Fencing tokens never decrease,
    and an old version that a client still holds cannot match a different entry. Leases are not copied, so a
    fencing token from before the move belongs to an expired lease and is refused.
    """

    def __init__(self, inner: Store, base: int) -> None:
        self._inner = inner
        self._base = base
        self.version_offset: int = base
        self.grant: Callable[[float], Coroutine[Any, Any, int]] = inner.grant
        self.renew: Callable[[int], Coroutine[Any, Any, None]] = inner.renew
        self.revoke: Callable[[int], Coroutine[Any, Any, None]] = inner.revoke
        self.close: Callable[[], Coroutine[Any, Any, None]] = inner.close

    @property
    def guarantees(self) -> StoreGuarantees:
        return self._inner.guarantees

    async def get(self, key: str) -> Entry | None:
        entry = await self._inner.get(key)
        return None if entry is None else self._entry(entry)

    async def scan(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page:
        page = await self._inner.scan(prefix, after=after, limit=limit)
        return Page(tuple(map(self._entry, page.entries)), page.revision + self._base, page.more)

    def _entry(self, entry: Entry) -> Entry:
        return Entry(entry.key, entry.value, entry.version + self._base, entry.lease)

    async def commit(self, commit: Commit) -> int:
        base = self._base
        for fence in commit.fences:
            if fence.token <= base:
                raise Fenced(f"the token {fence.token} of the fence {fence.name!r} {_BEFORE}")
        commit = _rebased(commit, base)
        try:
            return await self._inner.commit(commit) + base
        except Conflict as error:
            error.add_note(f"The engine's own versions are {base} less than those of the app.")
            raise

    async def hosts(self, branch: Branch) -> bool:
        """Implement `HostingStore.hosts` by asking the wrapped Store."""
        return await is_host(self._inner, branch)

    def watch(self, prefix: str) -> Watch:
        return _MovedWatch(self._inner.watch(prefix), self._base)


class _MovedWatch(Watch):
    def __init__(self, inner: Watch, base: int) -> None:
        self._inner = inner
        self._base = base

    async def __anext__(self) -> ChangeBatch:
        batch = await self._inner.__anext__()
        changes = (replace(change, version=change.version + self._base) for change in batch.changes)
        return ChangeBatch(batch.revision + self._base, tuple(changes), batch.snapshot)

    async def aclose(self) -> None:
        await self._inner.aclose()
