"""The `Store` port, built on a server's versioned records and conditional transactions.

A fence is a record that holds the greatest token so far. If the server cannot check a range of keys, *stamp*
records detect new keys instead. A put that may create a key overwrites the stamps that cover the key, without
checking them. A commit that has read a range requires that the range's stamp is unchanged.
"""

import zlib
from contextlib import suppress
from functools import partial

from coterie._core.concurrency.background import Background
from coterie._core.engines.common.commits import lease_lost, stale_token
from coterie._core.engines.common.store import BaseStore
from coterie.engines.api import Commit, Entropy, Entry, Fence, Page, StoreGuarantees, Watch
from coterie.errors import Conflict, CorruptData, Outcome, Unavailable

from .leases import RecordLeases, alive_key
from .requests import Requests
from .server import (
    ALIVE,
    END,
    FENCE,
    FORMAT,
    KEY,
    STAMP,
    TOUCH,
    BaseServer,
    ConditionFailed,
    RecordConfig,
    RecordServer,
    RecordWrite,
    StoredRecord,
    TransactionPlan,
)
from .watch import RescanWatch

_FORMAT = b"1"
_STAMPS = 8
_MAX_TRIES = 64
_MAX_REMEMBERED = 10_000


class BaseRecordStore(BaseStore):
    """A Store on records, without watches. Call `open` before its first use. `close` closes the server."""

    def __init__(
        self, server: BaseServer, config: RecordConfig, guarantees: StoreGuarantees, entropy: Entropy
    ) -> None:
        super().__init__(guarantees)
        self.requests: Requests = Requests(server, config, entropy)
        self.background: Background = Background(entropy.random)
        self._server = server
        self._location = f"{config.prefix} in {config.server_name}"
        self._leases = RecordLeases(self.requests, entropy, guarantees.max_commit_keys // 2)
        self._fences: dict[bytes, StoredRecord] = {}
        """Cached fence records, which save a read. They may be stale: each commit checks their versions."""

    async def open(self) -> None:
        """Start expiring leases. Raises `CorruptData` if the stored data has another format version."""
        while (found := await self.requests.get(FORMAT)) is None:
            with suppress(ConditionFailed):
                await self.requests.apply(
                    TransactionPlan({FORMAT: RecordWrite(_FORMAT)}, {FORMAT: 0}), idempotent=True
                )
        if found.value != _FORMAT:
            raise CorruptData(
                f"{self._location} has data of the format {found.value[:20]!r}, not {_FORMAT!r}",
                hint="use the version of Coterie that wrote it, or another prefix",
            )
        self.background.run("ending leases", self._leases.expire)

    async def close(self) -> None:
        self._closed = True
        await self.background.stop()
        await self.requests.aclose()

    def start_of(self, prefix: str) -> bytes:
        """Return the record key prefix for a Store key prefix, cut off just beyond the maximum key length."""
        return (KEY + prefix.encode())[: self.guarantees.max_key_bytes + 2]

    async def _get(self, key: str) -> Entry | None:
        record = await self.requests.get(KEY + key.encode())
        return None if record is None else Entry(key, record.value, record.version, record.lease)

    async def _scan(self, prefix: str, after: str, limit: int) -> Page:
        end = self.start_of(prefix) + END
        start = min(end, max(self.start_of(prefix), self.start_of(after) + b"\0"))
        records, revision = await self.requests.read(partial(self._server.scan, start, end, limit + 1))
        entries = (Entry(each.key[1:].decode(), each.value, each.version, each.lease) for each in records)
        return Page(tuple(entries)[:limit], revision, more=len(records) > limit)

    async def _commit(self, commit: Commit) -> int:
        kind = b""
        for _ in range(_MAX_TRIES):
            plan = self._plan(commit)
            try:
                for fence in commit.fences:
                    await self._add_fence(plan, fence)
                if not self._server.checks_ranges:
                    await self._use_stamps(plan)
                return await self.requests.apply(plan)
            except ConditionFailed as refused:
                kind = refused.key[:1]
                name = refused.key[1:].decode()
                self._fences.pop(refused.key, None)
            if kind == ALIVE:
                raise lease_lost(int(name))
            if kind == KEY:
                raise Conflict(
                    f"version conflict on the key {name!r}"
                    if name
                    else "a key range that the transaction read has changed"
                )
        if kind == STAMP:  # As after any other conflict, the caller may begin again.
            raise Conflict("concurrent commits keep adding keys near a range that this commit read")
        raise Unavailable(
            "concurrent commits keep changing a fence that this commit uses", outcome=Outcome.NOT_APPLIED
        )

    def _plan(self, commit: Commit) -> TransactionPlan:
        plan = TransactionPlan(
            present=list(dict.fromkeys(alive_key(put.lease) for put in commit.puts if put.lease))
        )
        plan.writes.update((KEY + put.key.encode(), RecordWrite(put.value, put.lease)) for put in commit.puts)
        plan.writes.update((KEY + key.encode(), None) for key in commit.deletes)
        for check in commit.checks:
            if plan.guards.setdefault(KEY + check.key.encode(), check.version) != check.version:
                raise Conflict(f"the commit expects two different versions of {check.key!r}")
        for read in commit.ranges:
            start = self.start_of(read.prefix)
            end = start + END
            if read.last:
                end = min(end, self.start_of(read.last) + b"\0")
            plan.ranges.append((start, max(start, end), read.count))
        return plan

    async def _add_fence(self, plan: TransactionPlan, fence: Fence) -> None:
        key = FENCE + fence.name.encode()
        record = self._fences.get(key)
        if record is None or int(record.value) != fence.token:
            record = await self.requests.get(key)
        if record is not None and int(record.value) > fence.token:
            raise stale_token(fence.name, fence.token, int(record.value))
        version = record.version if record else 0
        if plan.guards.setdefault(key, version) != version:
            raise ConditionFailed(key)  # The commit names the fence twice, and it has changed in between.
        if record is not None and int(record.value) == fence.token:
            if len(self._fences) >= _MAX_REMEMBERED:
                self._fences.clear()
            self._fences[key] = record
            return
        written = plan.writes.get(key)
        if written is None or int(written.value) < fence.token:
            plan.writes[key] = RecordWrite(b"%d" % fence.token)

    async def _use_stamps(self, plan: TransactionPlan) -> None:
        """Check a transaction's ranges by scanning, and make it fail if one of them then gains a key."""
        for start, end, count in plan.ranges:
            key = _stamp(start)
            if key not in plan.guards:  # The stamp must be read before the scan.
                stamp = await self.requests.get(key)
                plan.guards[key] = stamp.version if stamp else 0
            found, _ = await self.requests.read(partial(self._server.scan, start, end, count + 1))
            if len(found) != count:
                raise ConditionFailed(KEY)
        plan.ranges.clear()
        new = [
            key for key, write in plan.writes.items() if write and key[:1] == KEY and not plan.guards.get(key)
        ]
        if new:
            plan.writes[STAMP] = TOUCH
        for key in new:
            plan.writes[_stamp(key)] = TOUCH

    async def _grant(self, ttl_s: float) -> int:
        return await self._leases.grant(ttl_s)

    async def _renew(self, lease: int) -> None:
        await self._leases.renew(lease)

    async def _revoke(self, lease: int) -> None:
        await self._leases.revoke(lease)


class RecordStore(BaseRecordStore):
    """A Store on records whose watches scan again after each change."""

    def __init__(
        self, server: RecordServer, config: RecordConfig, guarantees: StoreGuarantees, entropy: Entropy
    ) -> None:
        super().__init__(server, config, guarantees, entropy)
        self._states = server.states
        self._watches: dict[RescanWatch, None] = {}

    async def close(self) -> None:
        self._closed = True
        for watch in list(self._watches):
            await watch.interrupt()
        await super().close()

    def _watch(self, prefix: str) -> Watch:
        return RescanWatch(partial(self._states, self.start_of(prefix)), self.check, self._watches)


def _stamp(key: bytes) -> bytes:
    """Return the key of the stamp record, whose version changes when a key near `key` is created.

    Keys with the same prefix `app/map/name/` share a stamp. A shorter key gets the stamp of all keys.
    """
    *family, _ = key.split(b"/", 3)
    if len(family) != 3:
        return STAMP
    return STAMP + b"%d" % (zlib.crc32(b"/".join(family)) % _STAMPS)
