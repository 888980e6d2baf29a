"""Records in ZooKeeper: a znode each, with its `mzxid` as the version. A plan is one `multi`.

A `multi` can compare only how often a znode was written, and that count starts again after a delete. So each
znode has a child with a random name, its mark, which is created and deleted with it. A guard requires both.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Mapping, Sequence
from functools import partial
from struct import pack
from typing import cast

from coterie.engines.api import Entropy
from coterie.errors import CorruptData, CoterieError, InvalidConfiguration, Outcome, Unavailable

from ..records import END, KEY, ConditionFailed, StoredRecord, TransactionPlan
from ..records.server import KINDS
from ..records.small import escaped, shared_start, unescaped
from .client import MAX_REQUEST_BYTES, ZooKeeperClient, ZooKeeperConfig, ZooKeeperConnection, denied
from .messages import (
    ANY,
    OPEN,
    ErrorCode,
    FailedStep,
    Op,
    Step,
    ZNode,
    check,
    children,
    create,
    delete,
    get,
    multi,
    put,
    results,
    sized,
)

__all__ = ["ZooKeeper"]

_Result = ZNode | list[str] | FailedStep | None
_MARK, _HEAD = 8, 16
"""The data of a znode is its mark, its lease, and the value."""
_STALE = {ErrorCode.NO_NODE, ErrorCode.BAD_VERSION, ErrorCode.NODE_EXISTS, ErrorCode.NOT_EMPTY}
_PERSISTENT_RECURSIVE = 1
_MAX_REMEMBERED = 10_000
_READ_AT_ONCE = 512


class ZooKeeper:
    """`Server` on the znodes of ZooKeeper."""

    checks_ranges: bool = False

    def __init__(self, config: ZooKeeperConfig, entropy: Entropy) -> None:
        self._config = config
        self._entropy = entropy
        self._root = f"/{config.prefix}"
        self._create = partial(create, private=bool(config.user))
        self._client = ZooKeeperClient(config, entropy, self._notice)
        self._watched: ZooKeeperConnection | None = None
        self._watches: dict[asyncio.Event, str] = {}
        self._guesses: dict[bytes, ZNode | None] = {}
        """Znodes as last seen, which save a read. The server checks them; only a new read refuses a plan."""
        self._listed: dict[bytes, list[bytes]] = {}
        """The keys that the latest scan from a start has found."""

    async def voters(self) -> int:
        """Return how many members vote; 0 if there is one, or if that is not told."""
        connection = await self._client.connection()
        _, body = await connection.answer(connection.send(Op.MULTI_READ, multi([get("/zookeeper/config")])))
        [found] = results(body)
        return found.data.count(b":participant") if isinstance(found, ZNode) else 0

    async def prepare(self) -> None:
        """Create the folders if they are missing. Raises `CorruptData` if the place is another program's."""
        paths = [self._root, *(f"{self._root}/{kind.decode()}" for kind in KINDS)]
        if not isinstance((await self._read([get(self._root)], barrier=False))[0], ZNode):
            await self._multi([self._create(path) for path in paths])
        if not all(isinstance(each, ZNode) for each in await self._read([get(path) for path in paths])):
            raise CorruptData(
                f"{self._root} in {self._config.server_name} is not Coterie's", hint="use another prefix"
            )
        await self._check_rights()

    async def _check_rights(self) -> None:
        """Raise unless this client has a login exactly if the root was created with one.

        Each znode has its own ACL. A mix of clients would leave some znodes open to all, and others closed.
        """
        connection = await self._client.connection()
        _, rights = await connection.answer(connection.send(Op.GET_ACL, sized(self._root)))
        if OPEN not in rights and not self._config.user:
            raise denied(self._config)
        if OPEN in rights and self._config.user:
            raise InvalidConfiguration(
                f"{self._root} in {self._config.server_name} was made without a login, and is open to all",
                hint="use another prefix, or take the login out of the URL",
            )

    async def get(self, keys: Sequence[bytes]) -> list[StoredRecord | None]:
        return [node and _record(key, node) for key, node in (await self._nodes(keys)).items()]

    async def scan(self, start: bytes, end: bytes, limit: int | None) -> tuple[list[StoredRecord], int]:
        """Read the names and the values together, until the values are those that the names ask for."""
        kind, folder, keys = start[:1], self._path(start[:1])[:-2], self._listed.pop(start, [])
        shared = escaped(shared_start(start, end)[1:])
        while True:
            steps = [get(folder), children(folder), *(get(self._path(key)) for key in keys)]
            parent, names, *found = await self._read(steps)
            if not isinstance(parent, ZNode) or not isinstance(names, list):
                raise CorruptData(f"{folder} is gone from {self._config.server_name}")
            nodes = dict(zip(keys, found, strict=True))
            near = (kind + unescaped(name[1:]) for name in names if name.startswith(shared, 1))
            keys = sorted(key for key in near if start <= key < end)[:limit]
            if all(isinstance(nodes.get(key), ZNode) for key in keys):
                break
        if len(self._listed) >= 64:
            del self._listed[next(iter(self._listed))]
        self._listed[start] = keys
        records = [_record(key, cast("ZNode", nodes[key])) for key in keys]
        return records, max([parent.pzxid, *(each.version for each in records)])

    async def owned(self, lease: int) -> list[StoredRecord]:
        """Return the records of a lease. Unlike a scan, this does not start over when a key is added."""
        folder, owned = self._path(KEY)[:-2], list[StoredRecord]()
        [names] = await self._read([children(folder)])
        if not isinstance(names, list):
            raise CorruptData(f"{folder} is gone from {self._config.server_name}")
        for start in range(0, len(names), _READ_AT_ONCE):
            part = names[start : start + _READ_AT_ONCE]
            nodes = await self._read([get(f"{folder}/{name}") for name in part])
            owned += [
                _record(KEY + unescaped(name[1:]), node)
                for name, node in zip(part, nodes, strict=True)
                if isinstance(node, ZNode) and node.data[_MARK:_HEAD] == lease.to_bytes(8)
            ]
        return owned

    async def states(self, prefix: bytes) -> AsyncGenerator[tuple[list[StoredRecord], int], None]:
        changed = asyncio.Event()
        self._watches[changed] = self._path(prefix)
        try:
            while True:
                if (connection := await self._client.connection()) is not self._watched:
                    request = sized(self._path(KEY)[:-2]) + pack(">i", _PERSISTENT_RECURSIVE)
                    await connection.answer(connection.send(Op.ADD_WATCH, request))
                    self._watched = connection
                changed.clear()
                if not connection.is_broken:
                    yield await self.scan(prefix, prefix + END, None)
                    await changed.wait()
        finally:
            del self._watches[changed]

    async def apply(self, plan: TransactionPlan) -> int:
        nodes = await self._guess(plan)
        steps = [check(self._path(key)) for key in plan.present]
        marks: dict[bytes, tuple[bytes, int]] = {}
        for key, node in nodes.items():
            mark = node.data if node else self._entropy.secret(_MARK)
            steps += self._steps(plan, key, node, mark)
            marks[key] = mark, len(steps) - 1
        # The root's `mzxid` tells the revision, also of a plan that only deletes.
        zxid, found = await self._multi([*steps, put(self._root, b"") if plan.writes else check(self._root)])
        for at, each in enumerate(found):
            if isinstance(each, FailedStep) and each.code:
                if at < len(plan.present) and each.code == ErrorCode.NO_NODE:
                    raise ConditionFailed(plan.present[at])
                for key in nodes:
                    self._guesses.pop(key, None)
                if each.code in _STALE:
                    await self._guess(plan, afresh=True)
                raise self._failure(each.code)
        revision = last.mzxid if isinstance(last := found[-1], ZNode) else zxid
        for key, write in plan.writes.items():
            mark, at = marks[key]
            writes = done.writes if isinstance(done := found[at], ZNode) else 0
            self._remember({key: write and ZNode(mark, revision, writes, 0)})
        return revision

    async def close(self) -> None:
        await self._client.close()

    async def _guess(self, plan: TransactionPlan, *, afresh: bool = False) -> dict[bytes, ZNode | None]:
        """Return znodes that satisfy the plan's guards, each with only its mark as data.

        Raises `ConditionFailed` if the current znodes do not satisfy the guards.
        """
        keys, guesses = list({**plan.guards, **plan.writes}), self._guesses

        def stale() -> list[bytes]:
            versions = {key: node.mzxid if node else 0 for key, node in nodes.items()}
            return [key for key, version in plan.guards.items() if versions[key] != version]

        nodes = {key: guesses.get(key) for key in keys if key in guesses or plan.guards.get(key) == 0}
        if afresh or len(nodes) < len(keys) or stale():
            try:
                nodes = _without_values(await self._nodes(keys))
            except Unavailable as error:
                error.outcome = Outcome.NOT_APPLIED
                raise
            if failed := stale():
                raise ConditionFailed(failed[0])
        return nodes

    def _steps(self, plan: TransactionPlan, key: bytes, node: ZNode | None, mark: bytes) -> list[Step]:
        path, write = self._path(key), plan.writes.get(key)
        marked, data = f"{path}/{mark.hex()}", mark + write[1].to_bytes(8) + write[0] if write else b""
        if node is None:  # There is no step that requires a znode to be absent.
            return [self._create(path, data), self._create(marked) if write else delete(path)]
        writes = node.writes if key in plan.guards else ANY  # Otherwise a busy client would starve others.
        if write:
            return [check(marked), put(path, data, writes)]
        return (
            [delete(marked), delete(path, writes)]
            if key in plan.writes
            else [check(marked), check(path, writes)]
        )

    async def _nodes(self, keys: Sequence[bytes]) -> dict[bytes, ZNode | None]:
        found = await self._read([get(self._path(key)) for key in keys])
        nodes = {
            key: each if isinstance(each, ZNode) else None for key, each in zip(keys, found, strict=True)
        }
        self._remember(_without_values(nodes))
        return nodes

    async def _read(self, steps: list[Step], *, barrier: bool = True) -> list[_Result]:
        """Read at one moment, which is no older than the call.

        A member reads its own copy, and `sync` asks no quorum. So a write goes first on the same connection.
        What does not fit into one request is read until it is the same twice.
        """
        connection, before = await self._client.connection(), None
        size = MAX_REQUEST_BYTES // max((len(body) + 32 for _, body in steps), default=1)
        parts = [multi(steps[start : start + size]) for start in range(0, len(steps), size)]
        while True:
            waited = [connection.send(Op.MULTI, multi([check(self._root)]))] if barrier else []
            sent = [*waited, *(connection.send(Op.MULTI_READ, part) for part in parts)]
            bodies = [(await connection.answer(each))[1] for each in sent]
            found = [each for body in bodies for each in results(body)]
            for each in found:
                if isinstance(each, FailedStep) and each.code != ErrorCode.NO_NODE:
                    raise self._failure(each.code)
            if barrier and found[0] is not None:  # Without the root, all keys would seem absent.
                raise CorruptData(f"{self._root} is gone from {self._config.server_name}")
            if len(parts) <= 1 or found == before:
                return found[len(waited) :]
            before = found

    async def _multi(self, steps: list[Step]) -> tuple[int, list[_Result]]:
        connection = await self._client.connection()
        zxid, body = await connection.answer(connection.send(Op.MULTI, multi(steps)))
        found = list(results(body))
        if FailedStep(ErrorCode.NO_AUTH) in found:
            raise denied(self._config)
        return zxid, found

    def _failure(self, code: int) -> CoterieError:
        if code == ErrorCode.NO_AUTH:
            return denied(self._config)
        why = "other commits keep coming first" if code in _STALE else f"ZooKeeper has the error {code}"
        return Unavailable(
            "a quota is used up" if code == ErrorCode.QUOTA_EXCEEDED else why, outcome=Outcome.NOT_APPLIED
        )

    def _remember(self, nodes: Mapping[bytes, ZNode | None]) -> None:
        if len(self._guesses) > _MAX_REMEMBERED:
            self._guesses.clear()
        self._guesses.update(nodes)

    def _notice(self, path: str | None) -> None:
        if path is None:  # The next server may have been restored from a backup, and count writes again.
            self._guesses.clear()
        for changed, prefix in self._watches.items():
            if path is None or path.startswith(prefix):
                changed.set()

    def _path(self, key: bytes) -> str:
        """Return the path of a record. Its name begins with `=`, since it must not be empty."""
        return f"{self._root}/{key[:1].decode()}/={escaped(key[1:])}"


def _record(key: bytes, node: ZNode) -> StoredRecord:
    if len(node.data) < _HEAD:
        raise CorruptData(f"the znode of {key[1:]!r:.100} was written by another program")
    return StoredRecord(key, node.data[_HEAD:], node.mzxid, int.from_bytes(node.data[_MARK:_HEAD]))


def _without_values(nodes: Mapping[bytes, ZNode | None]) -> dict[bytes, ZNode | None]:
    return {key: node and node._replace(data=node.data[:_MARK]) for key, node in nodes.items()}
