"""Applies a batch of operations to the database in one transaction. Runs on the writer thread.

Each operation is checked before it writes, so a rejected operation changes nothing and does not affect the
rest of the batch. If the transaction itself fails, none of the batch is applied.
"""

import functools
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec

from ...errors import CoterieError, Outcome, Unavailable
from ...ports.clock import Clock
from ...ports.log import no_partition
from ...ports.store import ABSENT, Change, Fence, KeyRange, Put
from ..common.commits import lease_lost, range_changed, stale_token, version_conflict
from ..common.prefixes import prefix_upper_bound
from .operations import (
    Append,
    CreateTopic,
    DeleteTopic,
    DoCommit,
    Expire,
    GrantLease,
    Operation,
    Renew,
    Result,
    Revoke,
    Trim,
    failed,
)

_PUT = (
    "INSERT INTO kv VALUES {} ON CONFLICT (key) DO UPDATE"
    " SET value = excluded.value, version = excluded.version, lease = excluded.lease"
)
_ROW = "(?, ?, ?, ?)"
_COLUMNS = 4
_ROWS = 8
"""The number of entries that one statement writes.

With 16 or more, SQLite's statement journal (the undo data for a failed statement) outgrows its 64 KiB of
memory, and SQLite creates a temporary file each time.
"""
_PUT_ONE = _PUT.format(_ROW)
_PUT_ROWS = _PUT.format(", ".join([_ROW] * _ROWS))
_RECORDS = 16
"""The number of records that one statement appends. The writer waits for the GIL after each statement."""
_DELETE_ROWS = f"DELETE FROM kv WHERE key IN ({', '.join('?' * _ROWS)})"  # noqa: S608 - only placeholders
_VERSION = "SELECT version FROM kv WHERE key = ?"
_COUNT = "SELECT count(*) FROM kv WHERE key >= ? AND key < ?"
_MAX_VERSIONS = 8192
"""The size of each of the two generations of the version cache. A batch may exceed it."""
_FENCE = (
    "INSERT INTO fences VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET token = max(token, excluded.token)"
)
_LEASE_OPERATIONS = frozenset({GrantLease, Renew, Revoke, Expire})
_encode = msgspec.msgpack.Encoder().encode


@dataclass(slots=True)
class Applied:
    """The effects of a batch: each operation's result, and the changes for watches and log readers."""

    results: list[Result] = field(default_factory=list)
    commits: list[tuple[int, Sequence[Put], Sequence[str]]] = field(default_factory=list)
    """The revision, the puts and the deleted keys of each commit."""
    appended: dict[tuple[str, int], int] = field(default_factory=dict)
    """The next offset by topic and partition; -1 if the topic was deleted."""
    next_expiry: float | None = None
    """When the next lease expires, in seconds since boot."""

    def changes(self, prefixes: tuple[str, ...]) -> Iterator[tuple[int, tuple[Change, ...]]]:
        """Yield `(revision, changes)` for each commit that changed keys under one of `prefixes`."""
        for revision, puts, deleted in self.commits:
            changes = [Change(put.key, put.value, revision) for put in puts if put.key.startswith(prefixes)]
            if deleted:
                changes += [Change(key, None, revision) for key in deleted if key.startswith(prefixes)]
            if changes:
                yield revision, tuple(changes)


@dataclass(slots=True)
class _LeaseRow:
    ttl_s: float
    ends: float


class Applier:
    """Applies operations on the write connection, and caches what they would otherwise have to query."""

    def __init__(self, connection: sqlite3.Connection, clock: Clock, boot: str) -> None:
        self._sql = connection
        self._execute = connection.execute
        self._clock = clock
        self._boot = boot
        self._applied = Applied()
        [self._synchronous] = connection.execute("PRAGMA synchronous").fetchone()
        self._relaxed = False
        """Whether the connection currently commits without syncing to disk."""
        self._stale = True
        """Whether the cached state may differ from the database."""
        self._data_version = 0
        """SQLite's `data_version`, which changes when another program writes to the database."""
        self._puts: list[str | bytes | int] = []
        """Pending puts for `_flush`, as a flat list with the key, value, version and lease of each."""
        self._deletes: dict[str, None] = {}
        """Keys that `_flush` deletes, after the puts."""
        # A cache of the versions of recently used keys (0 if absent), so that a compare-and-set needs no
        # query. This is safe because no other process writes while this one holds the writer lock. When the
        # younger generation is full, it replaces the older one, which evicts the keys that were not used
        # recently.
        self._versions: dict[str, int] = {}
        self._older_versions: dict[str, int] = {}
        self._handlers: dict[type, Callable[[Any], Result]] = {
            DoCommit: self._commit,
            GrantLease: self._grant,
            Renew: self._renew,
            Revoke: self._revoke,
            Expire: self._expire,
            CreateTopic: self._create_topic,
            DeleteTopic: self._delete_topic,
            Append: self._append,
            Trim: self._trim,
        }
        self._load()
        self._newest_revision = self._revision

    def _load(self) -> None:
        self._puts.clear()
        self._deletes.clear()
        self._next_expiry: float | None = None
        self._versions.clear()
        self._older_versions.clear()
        meta = dict(self._execute("SELECT name, value FROM meta"))
        self._revision: int = meta["revision"]
        self._next_lease: int = meta["next_lease"]
        self._next_topic: int = meta["next_topic"]
        self._stored_revision = self._revision
        self._leases = {
            id_: _LeaseRow(ttl_s, ends) for id_, ttl_s, ends in self._execute("SELECT * FROM leases")
        }
        self._topics: dict[str, tuple[int, int]] = {
            name: (id_, count)
            for id_, name, count in self._execute("SELECT id, name, partitions FROM topics")
        }
        self._next_offsets: dict[tuple[int, int], int] = {
            (topic, partition): following
            for topic, partition, following in self._execute("SELECT topic, partition, next FROM bounds")
        }
        if meta["boot"] != self._boot:
            self._after_boot()
        self._stale = False

    def _after_boot(self) -> None:
        # A reboot resets the clock, so the time left on each lease is unknown. Give each its full TTL.
        now = self._clock.boottime()
        self._execute("SAVEPOINT boot")  # Unlike BEGIN, this also works inside a transaction.
        self._execute("UPDATE leases SET ends = ? + ttl_s", (now,))
        self._execute("DELETE FROM sessions")  # No follower survived the reboot.
        self._execute("UPDATE meta SET value = ? WHERE name = 'boot'", (self._boot,))
        self._execute("RELEASE boot")
        for lease in self._leases.values():
            lease.ends = now + lease.ttl_s

    def sessions(self) -> list[tuple[str, bytes]]:
        """Return the id and encoded results of each stored session. See the `sessions` module."""
        return list(self._execute("SELECT id, outcomes FROM sessions"))

    def next_expiry(self) -> float | None:
        """Return when the next lease expires, in seconds since boot."""
        return min((lease.ends for lease in self._leases.values()), default=None)

    def apply(
        self,
        operations: Sequence[Operation],
        sessions_of: Callable[[Sequence[Result]], Sequence[tuple[str, bytes]]] | None = None,
    ) -> Applied:
        """Apply `operations` in order, in one transaction.

        `sessions_of` is called with the results, and returns the sessions to store in the same transaction.
        Raises `sqlite3.Error` if the transaction fails, in which case none of the batch was applied.
        """
        applied = self._applied = Applied()
        if len(self._versions) > _MAX_VERSIONS:
            self._older_versions, self._versions = self._versions, {}
        relaxed = all(type(each) is DoCommit and each.commit.relaxed for each in operations)
        if relaxed != self._relaxed:
            # A relaxed transaction skips the sync. It becomes durable when a later transaction syncs.
            self._execute(f"PRAGMA synchronous = {'normal' if relaxed else self._synchronous}")
            self._relaxed = relaxed
        try:
            self._execute("BEGIN IMMEDIATE")
            self._refresh()
            do = self._handlers
            results = applied.results
            for operation in operations:
                try:
                    results.append(do[type(operation)](operation))
                except CoterieError as error:
                    results.append(failed(error))
            self._flush()
            if self._revision != self._stored_revision:
                self._execute("UPDATE meta SET value = ? WHERE name = 'revision'", (self._revision,))
            if sessions_of is not None:
                self._store_sessions(sessions_of(results))
            self._execute("COMMIT")
        except BaseException:
            self._roll_back()
            raise
        self._stored_revision = self._newest_revision = self._revision
        if self._next_expiry is None or not _LEASE_OPERATIONS.isdisjoint(map(type, operations)):
            self._next_expiry = self.next_expiry()  # Not on every batch: it scans all leases.
        applied.next_expiry = self._next_expiry
        return applied

    def _refresh(self) -> None:
        """Reload the cached state if another program has written to the database.

        This runs inside the transaction, so that no other write can come between the reload and the batch.
        """
        [data_version] = self._execute("PRAGMA data_version").fetchone()
        if self._stale or data_version != self._data_version:
            self._load()
            self._data_version = data_version
        if self._revision < self._newest_revision:
            raise Unavailable(
                "the database was restored to an older state while nodes were running",
                hint="stop all processes that use it, and start them again",
                outcome=Outcome.NOT_APPLIED,
            )

    def _roll_back(self) -> None:
        self._stale = True
        if self._sql.in_transaction:
            self._execute("ROLLBACK")
        self._load()

    def _store_sessions(self, sessions: Sequence[tuple[str, bytes]]) -> None:
        now = self._clock.monotonic()
        self._sql.executemany(
            "INSERT OR REPLACE INTO sessions VALUES (?, ?, ?)", [(id_, now, blob) for id_, blob in sessions]
        )

    def forget_sessions(self, unseen_s: float) -> None:
        """Delete the sessions that have been inactive for longer than `unseen_s`."""
        self._execute("DELETE FROM sessions WHERE seen < ?", (self._clock.monotonic() - unseen_s,))

    def _flush(self) -> None:
        """Write the pending puts and deletes. Multi-row statements take a third of the time."""
        columns = self._puts
        if columns:
            step = _COLUMNS * _ROWS
            whole = len(columns) // step * step
            for start in range(0, whole, step):
                self._execute(_PUT_ROWS, columns[start : start + step])
            rest = [columns[at : at + _COLUMNS] for at in range(whole, len(columns), _COLUMNS)]
            if rest:
                self._sql.executemany(_PUT_ONE, rest)
            columns.clear()
        if self._deletes:
            padding = [None] * (-len(self._deletes) % _ROWS)  # Each statement takes exactly `_ROWS` keys.
            keys = [*self._deletes, *padding]
            self._sql.executemany(_DELETE_ROWS, [keys[at : at + _ROWS] for at in range(0, len(keys), _ROWS)])
            self._deletes.clear()

    # Keys

    def _commit(self, operation: DoCommit) -> int:
        commit = operation.commit
        puts = commit.puts
        deletes = commit.deletes
        if commit.fences:
            self._check_fences(commit.fences)
        versions = self._versions
        for check in commit.checks:
            version = versions.get(check.key)
            if version is None:
                version = self._version(check.key)
            if version != check.version:
                raise version_conflict(check.key, check.version, version)
        for read in commit.ranges:
            self._check_range(read)
        for put in puts:
            if put.lease:
                self._require_live_lease(put.lease)
        revision = self._revision + 1
        for put in puts:
            key = put.key
            self._puts += (key, put.value, revision, put.lease)
            versions[key] = revision
            self._deletes.pop(key, None)
        deleted = [key for key in deletes if self._delete(key)] if deletes else ()
        for fence in commit.fences:
            self._execute(_FENCE, (fence.name, fence.token))
        if puts or deleted:
            self._revision = revision
            self._applied.commits.append((revision, puts, deleted))
        return self._revision

    def _delete(self, key: str) -> bool:
        """Delete an entry; return whether there was one."""
        if not self._version(key):
            return False
        self._deletes[key] = None
        self._versions[key] = ABSENT
        return True

    def _version(self, key: str) -> int:
        version = self._versions.get(key)
        if version is None:
            version = self._older_versions.get(key)
            if version is None:
                # Every unflushed write is in the cache, so the database is up to date for other keys.
                row = self._execute(_VERSION, (key,)).fetchone()
                version = ABSENT if row is None else row[0]
            self._versions[key] = version
        return version

    def _check_range(self, read: KeyRange) -> None:
        self._flush()
        # SQLite sorts every string before every blob, so an empty blob means no upper bound.
        end = read.last + "\0" if read.last else prefix_upper_bound(read.prefix) or b""
        [count] = self._execute(_COUNT, (read.prefix, end)).fetchone()
        if count != read.count:
            raise range_changed(read.prefix, read.count, count)

    def _check_fences(self, fences: Sequence[Fence]) -> None:
        for fence in fences:
            row = self._execute("SELECT token FROM fences WHERE name = ?", (fence.name,)).fetchone()
            if row is not None and row[0] > fence.token:
                raise stale_token(fence.name, fence.token, row[0])

    # Leases

    def _require_live_lease(self, id_: int) -> _LeaseRow:
        lease = self._leases.get(id_)
        if lease is None or lease.ends <= self._clock.boottime():
            raise lease_lost(id_)
        return lease

    def _grant(self, operation: GrantLease) -> int:
        id_ = self._next_lease
        self._next_lease += 1
        ends = self._clock.boottime() + operation.ttl_s
        self._execute("UPDATE meta SET value = ? WHERE name = 'next_lease'", (self._next_lease,))
        self._execute("INSERT INTO leases VALUES (?, ?, ?)", (id_, operation.ttl_s, ends))
        self._leases[id_] = _LeaseRow(operation.ttl_s, ends)
        return id_

    def _renew(self, operation: Renew) -> int:
        lease = self._require_live_lease(operation.lease)
        lease.ends = self._clock.boottime() + lease.ttl_s
        self._execute("UPDATE leases SET ends = ? WHERE id = ?", (lease.ends, operation.lease))
        return 0

    def _revoke(self, operation: Revoke) -> int:
        self._end_leases([operation.lease])
        return 0

    def _expire(self, _operation: Expire) -> int:
        now = self._clock.boottime()
        ended = [id_ for id_, lease in self._leases.items() if lease.ends <= now]
        self._end_leases(ended)
        return len(ended)

    def _end_leases(self, ids: Sequence[int]) -> None:
        self._flush()
        for id_ in ids:
            if self._leases.pop(id_, None) is None:
                continue
            self._execute("DELETE FROM leases WHERE id = ?", (id_,))
            keys = [
                row[0] for row in self._execute("SELECT key FROM kv WHERE lease = ? AND lease != 0", (id_,))
            ]
            if keys:
                self._revision += 1
                self._execute("DELETE FROM kv WHERE lease = ? AND lease != 0", (id_,))
                self._versions.update(dict.fromkeys(keys, ABSENT))
                self._applied.commits.append((self._revision, (), keys))

    # Topics

    def _topic(self, topic: str, partition: int) -> int:
        id_, partitions = self._topics.get(topic, (0, 0))
        if not 0 <= partition < partitions:
            raise no_partition(topic, partition, partitions)
        return id_

    def _create_topic(self, operation: CreateTopic) -> int:
        found = self._topics.get(operation.topic)
        if found is not None:
            return found[1]
        id_: int = self._next_topic
        self._next_topic += 1
        self._execute("UPDATE meta SET value = ? WHERE name = 'next_topic'", (self._next_topic,))
        self._execute("INSERT INTO topics VALUES (?, ?, ?)", (id_, operation.topic, operation.partitions))
        bounds = [(id_, partition) for partition in range(operation.partitions)]
        self._sql.executemany("INSERT INTO bounds VALUES (?, ?, 0, 0)", bounds)
        self._next_offsets.update(dict.fromkeys(bounds, 0))
        self._topics[operation.topic] = (id_, operation.partitions)
        return operation.partitions

    def _delete_topic(self, operation: DeleteTopic) -> int:
        found = self._topics.pop(operation.topic, None)
        if found is not None:
            id_, partitions = found
            for table in ("records", "bounds"):
                self._execute(f"DELETE FROM {table} WHERE topic = ?", (id_,))  # noqa: S608 - the names are above
            self._execute("DELETE FROM topics WHERE id = ?", (id_,))
            for partition in range(partitions):
                self._next_offsets.pop((id_, partition), None)
                self._applied.appended[operation.topic, partition] = -1
        return 0

    def _append(self, operation: Append) -> int:
        topic_partition = (self._topic(operation.topic, operation.partition), operation.partition)
        offset: int = self._next_offsets[topic_partition]
        now = self._clock.time()
        blobs = list(map(_encode, operation.records))
        for start in range(0, len(blobs), _RECORDS):
            part = blobs[start : start + _RECORDS]
            self._execute(_append_statement(len(part)), (*topic_partition, offset + start, now, *part))
        following: int = offset + len(blobs)
        self._execute(
            "UPDATE bounds SET next = ? WHERE topic = ? AND partition = ?", (following, *topic_partition)
        )
        self._next_offsets[topic_partition] = following
        self._applied.appended[operation.topic, operation.partition] = following
        return following - 1

    def _trim(self, operation: Trim) -> int:
        topic_partition = (self._topic(operation.topic, operation.partition), operation.partition)
        before = min(operation.before, self._next_offsets[topic_partition])
        self._execute(
            "DELETE FROM records WHERE topic = ? AND partition = ? AND offset < ?", (*topic_partition, before)
        )
        self._execute(
            "UPDATE bounds SET first = max(first, ?) WHERE topic = ? AND partition = ?",
            (before, *topic_partition),
        )
        return 0


@functools.cache
def _append_statement(count: int) -> str:
    """Return a statement that appends `count` records.

    Its parameters are the topic, the partition, the first offset, the time, and then the records.
    """
    rows = ", ".join(f"({index}, ?)" for index in range(count))
    # OR FAIL needs no statement journal. Any error rolls back the whole transaction anyway.
    return f"INSERT OR FAIL INTO records SELECT ?, ?, ? + column1, ?, column2 FROM (VALUES {rows})"  # noqa: S608
