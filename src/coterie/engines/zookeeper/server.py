"""Stores each record in a znode, whose `mzxid` is the record's version. A transaction is one `multi`.

A `multi` can compare only how often a znode was written, and that count starts again after a delete. So each
znode has a child with a random name, its mark, which is created and deleted with it. A guard requires both.
"""

import asyncio
from collections.abc import AsyncGenerator, Mapping, Sequence
from functools import partial
from struct import pack
from typing import cast

from coterie.engines.api import Entropy
from coterie.errors import CorruptData, CoterieError, InvalidConfiguration, Outcome, Unavailable

from ..records import END, KEY, ConditionFailed, StoredRecord, TransactionPlan
from ..records.server import KINDS
from ..records.small import common_prefix, escaped, unescaped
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

_Result = ZNode | list[str] | FailedStep | None
_MARK_BYTES = 8
"""The size of a mark, the random id that tells a znode from earlier znodes with the same path."""
_HEADER_BYTES = 16
"""The size of the header before each value in ZooKeeper: 8 bytes of random znode id, and 8 of lease id."""
_STALE = {ErrorCode.NO_NODE, ErrorCode.BAD_VERSION, ErrorCode.NODE_EXISTS, ErrorCode.NOT_EMPTY}
_PERSISTENT_RECURSIVE = 1
_MAX_REMEMBERED = 10_000
_READ_AT_ONCE = 512


class ZooKeeper:
    """Implements `RecordServer` on ZooKeeper's znodes."""

    checks_ranges: bool = False

    def __init__(self, config: ZooKeeperConfig, entropy: Entropy) -> None:
        self._config = config
        self._entropy = entropy
        self._root = f"/{config.prefix}"
        self._create = partial(create, private=bool(config.user))
        self._client = ZooKeeperClient(config, entropy, self._on_notification)
        self._watched: ZooKeeperConnection | None = None
        self._watches: dict[asyncio.Event, str] = {}
        self._cache: dict[bytes, ZNode | None] = {}
        """Cached znodes, which save a read. They may be stale, so a conflict is confirmed by a new read."""
        self._listed: dict[bytes, list[bytes]] = {}
        """By start key, the keys that the last scan found. The next scan reads their values speculatively."""

    async def voters(self) -> int:
        """Return the number of voting members, or 0 for a standalone server or if that cannot be read."""
        connection = await self._client.connection()
        _, body = await connection.answer(connection.send(Op.MULTI_READ, multi([get("/zookeeper/config")])))
        [found] = results(body)
        return found.data.count(b":participant") if isinstance(found, ZNode) else 0

    async def prepare(self) -> None:
        """Create the parent znodes. Raises `CorruptData` if the prefix holds another program's data."""
        paths = [self._root, *(self._folder(kind) for kind in KINDS)]
        found = await self._read([get(self._root)], barrier=False)
        if not isinstance(found[0], ZNode):
            await self._multi([self._create(path) for path in paths])
        if not all(isinstance(each, ZNode) for each in await self._read([get(path) for path in paths])):
            raise CorruptData(
                f"{self._root} in {self._config.server_name} was not created by Coterie",
                hint="use another prefix",
            )
        await self._check_acl()

    async def _check_acl(self) -> None:
        """Raise if the root znode was created with a login and this client has none, or the reverse.

        Each znode has its own ACL. A mix of clients would leave some znodes open to all, and others closed.
        """
        connection = await self._client.connection()
        _, rights = await connection.answer(connection.send(Op.GET_ACL, sized(self._root)))
        if OPEN not in rights and not self._config.user:
            raise denied(self._config)
        if OPEN in rights and self._config.user:
            raise InvalidConfiguration(
                f"{self._root} in {self._config.server_name} was created without a login, and is open to all",
                hint="use another prefix, or take the login out of the URL",
            )

    async def get(self, keys: Sequence[bytes]) -> list[StoredRecord | None]:
        nodes = await self._nodes(keys)
        return [_record(key, node) if node else None for key, node in nodes.items()]

    async def scan(self, start: bytes, end: bytes, limit: int | None) -> tuple[list[StoredRecord], int]:
        """Return a snapshot of the records in a range, and its revision.

        One read lists the keys and fetches the values of the keys that were listed last time. It is repeated
        until it has fetched a value for every key in the range, up to `limit`.
        """
        kind = start[:1]
        folder = self._folder(start[:1])
        keys = self._listed.pop(start, [])
        shared = escaped(common_prefix(start, end)[1:])
        while True:
            steps = [get(folder), children(folder), *(get(self._path(key)) for key in keys)]
            parent, names, *found = await self._read(steps)
            if not isinstance(parent, ZNode) or not isinstance(names, list):
                raise CorruptData(f"{folder} was deleted from {self._config.server_name}")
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
        folder = self._folder(KEY)
        owned = list[StoredRecord]()
        [names] = await self._read([children(folder)])
        if not isinstance(names, list):
            raise CorruptData(f"{folder} was deleted from {self._config.server_name}")
        for start in range(0, len(names), _READ_AT_ONCE):
            part = names[start : start + _READ_AT_ONCE]
            nodes = await self._read([get(f"{folder}/{name}") for name in part])
            owned += [
                _record(KEY + unescaped(name[1:]), node)
                for name, node in zip(part, nodes, strict=True)
                if isinstance(node, ZNode) and node.data[_MARK_BYTES:_HEADER_BYTES] == lease.to_bytes(8)
            ]
        return owned

    async def states(self, prefix: bytes) -> AsyncGenerator[tuple[list[StoredRecord], int]]:
        changed = asyncio.Event()
        self._watches[changed] = self._path(prefix)
        try:
            while True:
                connection = await self._client.connection()
                if connection is not self._watched:
                    request = sized(self._folder(KEY)) + pack(">i", _PERSISTENT_RECURSIVE)
                    await connection.answer(connection.send(Op.ADD_WATCH, request))
                    self._watched = connection
                changed.clear()
                if not connection.is_broken:
                    yield await self.scan(prefix, prefix + END, None)
                    await changed.wait()
        finally:
            del self._watches[changed]

    async def apply(self, plan: TransactionPlan) -> int:
        nodes = await self._expected_nodes(plan)
        steps = [check(self._path(key)) for key in plan.present]
        marks: dict[bytes, tuple[bytes, int]] = {}
        for key, node in nodes.items():
            mark = node.data if node else self._entropy.secret(_MARK_BYTES)
            steps += self._steps(plan, key, node, mark)
            marks[key] = mark, len(steps) - 1
        # The root's `mzxid` tells the revision, also of a plan that only deletes.
        root_step = put(self._root, b"") if plan.writes else check(self._root)
        zxid, found = await self._multi([*steps, root_step])
        for at, each in enumerate(found):
            if isinstance(each, FailedStep) and each.code:
                if at < len(plan.present) and each.code == ErrorCode.NO_NODE:
                    raise ConditionFailed(plan.present[at])
                for key in nodes:
                    self._cache.pop(key, None)
                if each.code in _STALE:
                    await self._expected_nodes(plan, afresh=True)
                raise self._failure(each.code)
        root = found[-1]
        revision = root.mzxid if isinstance(root, ZNode) else zxid
        for key, write in plan.writes.items():
            mark, at = marks[key]
            result = found[at]
            writes = result.writes if isinstance(result, ZNode) else 0
            self._remember({key: ZNode(mark, revision, writes, 0) if write else None})
        return revision

    async def close(self) -> None:
        await self._client.close()

    async def _expected_nodes(
        self, plan: TransactionPlan, *, afresh: bool = False
    ) -> dict[bytes, ZNode | None]:
        """Return the znodes that a transaction checks or writes, without values, from the cache if possible.

        Raises `ConditionFailed` if the current znodes do not have the required versions.
        """
        keys = list({**plan.guards, **plan.writes})
        cache = self._cache

        def stale() -> list[bytes]:
            versions = {key: node.mzxid if node else 0 for key, node in nodes.items()}
            return [key for key, version in plan.guards.items() if versions[key] != version]

        nodes = {key: cache.get(key) for key in keys if key in cache or plan.guards.get(key) == 0}
        if afresh or len(nodes) < len(keys) or stale():
            try:
                nodes = _without_values(await self._nodes(keys))
            except Unavailable as error:
                error.outcome = Outcome.NOT_APPLIED
                raise
            failed = stale()
            if failed:
                raise ConditionFailed(failed[0])
        return nodes

    def _steps(self, plan: TransactionPlan, key: bytes, node: ZNode | None, mark: bytes) -> list[Step]:
        path = self._path(key)
        write = plan.writes.get(key)
        mark_path = f"{path}/{mark.hex()}"
        data = b""
        if write:
            data = mark + write.lease.to_bytes(8) + write.value
        if node is None:
            if write:
                return [self._create(path, data), self._create(mark_path)]
            # No step requires a znode to be absent, but creating and deleting it has that effect.
            return [self._create(path, data), delete(path)]
        writes = node.writes if key in plan.guards else ANY  # Otherwise a busy client would starve others.
        if write:
            return [check(mark_path), put(path, data, writes)]
        if key in plan.writes:
            return [delete(mark_path), delete(path, writes)]
        return [check(mark_path), check(path, writes)]

    async def _nodes(self, keys: Sequence[bytes]) -> dict[bytes, ZNode | None]:
        found = await self._read([get(self._path(key)) for key in keys])
        nodes = {
            key: each if isinstance(each, ZNode) else None for key, each in zip(keys, found, strict=True)
        }
        self._remember(_without_values(nodes))
        return nodes

    async def _read(self, steps: list[Step], *, barrier: bool = True) -> list[_Result]:
        """Run read steps on one snapshot. With `barrier`, the read is linearizable.

        A member reads its own copy, and `sync` asks no quorum, so the barrier is a write request that goes
        first on the same connection. Steps that need several requests are repeated until two results agree.
        """
        connection = await self._client.connection()
        before = None
        size = MAX_REQUEST_BYTES // max((len(body) + 32 for _, body in steps), default=1)
        parts = [multi(steps[start : start + size]) for start in range(0, len(steps), size)]
        while True:
            barriers = []
            if barrier:
                barriers.append(connection.send(Op.MULTI, multi([check(self._root)])))
            sent = [*barriers, *(connection.send(Op.MULTI_READ, part) for part in parts)]
            bodies = [(await connection.answer(each))[1] for each in sent]
            found: list[_Result] = []
            for body in bodies:
                found.extend(results(body))
            for each in found:
                if isinstance(each, FailedStep) and each.code != ErrorCode.NO_NODE:
                    raise self._failure(each.code)
            if barrier and found[0] is not None:  # Without the root, all keys would seem absent.
                raise CorruptData(f"{self._root} was deleted from {self._config.server_name}")
            if len(parts) <= 1 or found == before:
                return found[len(barriers) :]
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
        if code == ErrorCode.QUOTA_EXCEEDED:
            why = "a ZooKeeper quota was exceeded"
        elif code in _STALE:
            why = "the commit repeatedly conflicted with concurrent commits"
        else:
            why = f"ZooKeeper returned the error code {code}"
        return Unavailable(why, outcome=Outcome.NOT_APPLIED)

    def _remember(self, nodes: Mapping[bytes, ZNode | None]) -> None:
        if len(self._cache) > _MAX_REMEMBERED:
            self._cache.clear()
        self._cache.update(nodes)

    def _on_notification(self, path: str | None) -> None:
        if path is None:  # The next server may have been restored from a backup, and count writes again.
            self._cache.clear()
        for changed, prefix in self._watches.items():
            if path is None or path.startswith(prefix):
                changed.set()

    def _folder(self, kind: bytes) -> str:
        """Return the path of the parent znode of all records of one kind."""
        return f"{self._root}/{kind.decode()}"

    def _path(self, key: bytes) -> str:
        """Return the path of a record. Its name begins with `=`, since it must not be empty."""
        return f"{self._root}/{key[:1].decode()}/={escaped(key[1:])}"


def _record(key: bytes, node: ZNode) -> StoredRecord:
    if len(node.data) < _HEADER_BYTES:
        raise CorruptData(f"the znode of {key[1:]!r:.100} was written by another program")
    return StoredRecord(
        key, node.data[_HEADER_BYTES:], node.mzxid, int.from_bytes(node.data[_MARK_BYTES:_HEADER_BYTES])
    )


def _without_values(nodes: Mapping[bytes, ZNode | None]) -> dict[bytes, ZNode | None]:
    return {key: node._replace(data=node.data[:_MARK_BYTES]) if node else None for key, node in nodes.items()}
