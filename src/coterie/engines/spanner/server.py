"""Stores records as rows in Spanner.

A transaction reads and locks the rows that it checks. Its commit timestamp, in microseconds, is its revision.
"""

import asyncio
from base64 import b64decode, b64encode
from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from typing import Any

from google.cloud.spanner_v1 import types
from google.protobuf.struct_pb2 import NULL_VALUE, ListValue, Value

from coterie._core.concurrency.background import ignore_error
from coterie.engines.api import Change, Entropy
from coterie.errors import TooLarge

from ..records import KEY, ConditionFailed, StoredRecord, TransactionPlan
from ..records.server import FORMAT, RecordWrite
from .client import MissingTable, Row, SpannerClient
from .config import SpannerConfig
from .guarantees import MAX_COMMIT_BYTES
from .schema import BY_LEASE, CHANGES, RECORDS, SHARDS

_Cell = bytes | str | int | None
_GRACE_S = 1.0
"""How long a transaction may go on when nobody waits for it any more."""
_NOW = "spanner.commit_timestamp()"
_STRONG = {"single_use": {"read_only": {"strong": True, "return_read_timestamp": True}}}
_LOCKING: dict[str, object] = {"begin": {"read_write": {}}}
_COLUMNS = ("Name", "Value", "Version", "Lease")
_CHANGE_COLUMNS = ("Shard", "Version", "Name", "Value")
_EPOCH = datetime.fromtimestamp(0, UTC)
_MICROSECOND = timedelta(microseconds=1)


class Spanner:
    """Implements `BaseServer` on the Spanner rows that belong to one prefix."""

    checks_ranges = True

    def __init__(self, client: SpannerClient, config: SpannerConfig, entropy: Entropy) -> None:
        self.client: SpannerClient = client
        self.wrote: asyncio.Event = asyncio.Event()
        """Set whenever this client has changed an entry."""
        self._prefix = config.prefix
        self._entropy = entropy
        self._abandoned: set[asyncio.Task[int]] = set()
        # The emulator runs one transaction at a time, and aborts the others.
        self._write_lock = asyncio.Lock() if config.emulator else nullcontext()

    async def has_tables(self) -> bool:
        """Return whether the database has Coterie's tables."""
        try:
            await self._read(CHANGES, _CHANGE_COLUMNS, key_set={"ranges": [self._range(-1, 0)]})
        except MissingTable:
            return False
        return True

    async def get(self, keys: Sequence[bytes]) -> list[StoredRecord | None]:
        rows, _ = await self._read(RECORDS, _COLUMNS, key_set={"keys": [self._row(key) for key in keys]})
        found = {record.key: record for record in map(_record, rows)}
        return [found.get(key) for key in keys]

    async def scan(self, start: bytes, end: bytes, limit: int | None) -> tuple[list[StoredRecord], int]:
        key_set = {"ranges": [self._range(start, end)]}
        rows, now = await self._read(RECORDS, _COLUMNS, key_set=key_set, limit=limit)
        return list(map(_record, rows)), now

    async def owned(self, lease: int) -> list[StoredRecord]:
        key_set = {"ranges": [self._range(lease, lease + 1)]}
        rows, _ = await self._read(RECORDS, ("Name", "Version"), index=BY_LEASE, key_set=key_set)
        return [StoredRecord(_bytes(name), b"", _revision(version), lease) for name, version in rows]

    async def changes(self, after: int, limit: int) -> tuple[list[Change], int]:
        """Return up to `limit` changes after a revision, in no order, and the revision of the read.

        The read is strong, so all later commits get greater revisions.
        """
        moment = (_EPOCH + after * _MICROSECOND).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        ranges = [{"start_open": self._row(n, moment), "end_closed": self._row(n)} for n in range(SHARDS)]
        rows, now = await self._read(CHANGES, _CHANGE_COLUMNS[1:], key_set={"ranges": ranges}, limit=limit)
        changes = []
        for version, name, cell in rows:
            key = _bytes(name)[1:].decode()
            value = None if cell is None else _bytes(cell)
            changes.append(Change(key, value, _revision(version)))
        return changes, now

    async def apply(self, plan: TransactionPlan) -> int:
        size = sum(len(write.value) for write in plan.writes.values() if write)
        if size > MAX_COMMIT_BYTES:
            raise TooLarge(f"the values of a commit have {size} bytes; the limit is {MAX_COMMIT_BYTES}")
        lock = self._write_lock if plan.writes else nullcontext()
        async with lock:
            transaction = asyncio.create_task(self._transact(plan), name="a transaction of Spanner")
            transaction.add_done_callback(ignore_error)
            try:
                return await asyncio.shield(transaction)
            except asyncio.CancelledError:  # If it were cut off, its locks would stay for ten seconds.
                self._abandoned.add(transaction)
                transaction.add_done_callback(self._abandoned.remove)
                asyncio.get_running_loop().call_later(_GRACE_S, transaction.cancel)
                raise

    async def close(self) -> None:
        await asyncio.gather(*self._abandoned, return_exceptions=True)
        await self.client.close()

    async def _transact(self, plan: TransactionPlan) -> int:
        async with self.client.session() as session:
            found, transaction = await self._check(session, plan)
            if not plan.writes:
                return int(transaction.read_timestamp.ToMicroseconds())
            writes = {key: write for key, write in plan.writes.items() if write or key in found}
            request = types.CommitRequest.pb()(
                session=session, transaction_id=transaction.id, mutations=self._mutations(writes)
            )
            answer = types.CommitResponse.pb().FromString(await self.client.call("Commit", request))
        if any(key.startswith(KEY) for key in writes):
            self.wrote.set()
        return int(answer.commit_timestamp.ToMicroseconds())

    async def _check(self, session: str, plan: TransactionPlan) -> tuple[dict[bytes, int], Any]:
        """Begin a transaction, and return it with the versions that it has read. Raises `ConditionFailed`."""
        deleted = (key for key, write in plan.writes.items() if write is None)
        # Read a row even with nothing to check, because Spanner may apply a single-use transaction twice.
        keys = {*plan.guards, *plan.present, *deleted} or {FORMAT}
        too_many = len(keys) + sum(count for _, _, count in plan.ranges) + 1
        rows, transaction = await self.client.read(
            session=session,
            transaction=_LOCKING if plan.writes else _STRONG,
            table=RECORDS,
            columns=("Name", "Version"),
            key_set={
                "keys": [self._row(key) for key in keys],
                "ranges": [self._range(start, end) for start, end, _ in plan.ranges],
            },
            limit=too_many,
        )
        found = {_bytes(name): _revision(version) for name, version in rows}
        failed = KEY if len(rows) == too_many else next(_failures(plan, found), None)
        if failed is None:
            return found, transaction
        if plan.writes:
            request = types.RollbackRequest.pb()(session=session, transaction_id=transaction.id)
            await self.client.call("Rollback", request)
        raise ConditionFailed(failed)

    def _mutations(self, writes: Mapping[bytes, RecordWrite | None]) -> list[dict[str, object]]:
        shard = self._entropy.randbelow(SHARDS)
        mutations: list[dict[str, object]] = []
        for key, write in writes.items():
            if write is None:
                mutations.append({"delete": {"table": RECORDS, "key_set": {"keys": [self._row(key)]}}})
            else:
                mutations.append(self._put(RECORDS, _COLUMNS, key, write.value, _NOW, write.lease or None))
            if key.startswith(KEY):
                value = None if write is None else write.value
                mutations.append(self._put(CHANGES, _CHANGE_COLUMNS, shard, _NOW, key, value))
        return mutations

    async def _read(self, table: str, columns: Sequence[str], **fields: object) -> tuple[list[Row], int]:
        async with self.client.session() as session:
            rows, transaction = await self.client.read(
                session=session, transaction=_STRONG, table=table, columns=columns, **fields
            )
        return rows, transaction.read_timestamp.ToMicroseconds()

    def _put(self, table: str, columns: Sequence[str], *cells: _Cell) -> dict[str, object]:
        write = {"table": table, "columns": ("Prefix", *columns), "values": [self._row(*cells)]}
        return {"insert_or_update": write}

    def _range(self, start: _Cell, end: _Cell) -> dict[str, ListValue]:
        return {"start_closed": self._row(start), "end_open": self._row(end)}

    def _row(self, *cells: _Cell) -> ListValue:
        """Encode `cells` as a row or a primary key, with the engine's prefix as the first column."""
        return ListValue(values=map(_value, (self._prefix, *cells)))


def _failures(plan: TransactionPlan, found: Mapping[bytes, int]) -> Iterator[bytes]:
    """Yield the key of each failed condition, or `KEY` for a range. `found` has the current versions."""
    for key, version in plan.guards.items():
        if found.get(key, 0) != version:
            yield key
    for key in plan.present:
        if key not in found:
            yield key
    for start, end, count in plan.ranges:
        in_range = [key for key in found if start <= key < end]
        if len(in_range) != count:
            yield KEY


def _value(cell: _Cell) -> Value:
    if cell is None:
        return Value(null_value=NULL_VALUE)
    if isinstance(cell, bytes):
        return Value(string_value=b64encode(cell).decode())
    return Value(string_value=str(cell))


def _record(row: Row) -> StoredRecord:
    name, value, version, lease = row
    return StoredRecord(_bytes(name), _bytes(value), _revision(version), int(lease or 0))


def _bytes(cell: str | None) -> bytes:
    return b64decode(cell or "")


def _revision(cell: str | None) -> int:
    return (datetime.fromisoformat(cell or "") - _EPOCH) // _MICROSECOND
