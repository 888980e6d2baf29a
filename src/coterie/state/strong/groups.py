"""`TransactionGroup`: many transactions of one process in one commit.

A member runs against what the members before it have written, and joins if the values that it has read are
still the same (Dalessandro, Spear and Scott, "NOrec", 2010). To the Store, the group is one transaction: it
checks the versions of all that its members have read, and commits all of them or none. So a hot key costs one
write for the whole group.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from ...errors import Conflict
from ...kernel import Step
from ...ports.store import ABSENT, Commit, Entry, Store
from .maps import StrongMap
from .transactions import RUNNING, Transaction, Transactional, TransactionBinding

__all__ = ["GroupMember", "NeedsOwnCommit", "TransactionGroup"]

_STEP_KEYS = 4
"""Room in the commit for the record of the step, and its checks."""
_MAX_BYTES = 256 * 1024
_MAX_CACHE_BYTES = 1024 * 1024
_ENTRY_BYTES = 200
"""About how much memory an entry takes beside its value."""
_COMMITS_WITHOUT_CACHE = 16
"""After a conflict. Others write these keys, so what this process remembers is probably stale."""


class NeedsOwnCommit(Exception):
    """The transaction scans, or uses a fence or another database. It must run outside the group."""


class GroupMember(Transaction):
    """A transaction that reads through its group."""

    __slots__ = ("_group", "_refused")

    def __init__(self, store: Store, group: TransactionGroup) -> None:
        Transaction.__init__(self, store)
        self._group = group
        self._refused = False

    async def run(self, function: Callable[[Any, Transaction], Awaitable[None]], argument: Any) -> None:
        """Run `function(argument, txn)`. Raises `NeedsOwnCommit`, even if the function catches that."""
        RUNNING.set(self)
        try:
            await function(argument, self)
        except Exception:
            if not self._refused:
                raise
        finally:
            self._ended = True
        if self._refused:
            raise NeedsOwnCommit
        if self._unread or self._maintained or self._chores:
            await self._prepare()

    async def is_current(self) -> bool:
        """Return whether all that it has read is in the Store now. If not, its error means nothing."""
        if any(map(_uncommitted, self._reads.values())):
            return False
        try:
            if self._reads:
                await self._store.commit(Commit((), (), self._checks()))
        except Conflict:
            return False
        return True

    async def _read(self, stored: str) -> Entry | None:
        entries = self._group.entries
        if stored in entries:
            return entries[stored]
        return entries.setdefault(stored, await super()._read(stored))

    async def _unexpired(self, mapping: StrongMap[Any], entry: Entry | None) -> Entry | None:
        if await mapping._catalog().expiry(mapping).remaining_s(entry) <= 0:
            self._group.forget()
            self._leave_group()  # The entry may be one that the group has not committed yet.
        return entry

    def _leave_group(self) -> None:
        self._refused = True
        raise NeedsOwnCommit


class TransactionGroup:
    """Collects transactions for one commit after the other. Nothing may be added during `commit`."""

    def __init__(self, binding: TransactionBinding, function: Transactional[..., Any]) -> None:
        self.entries: dict[str, Entry | None] = {}
        """What members read: the group's writes, without a version yet, and a cache of the Store."""
        self._binding = binding
        self._function = function
        self._all = Transaction(binding.store)
        self._max_keys = self._room = binding.store.guarantees.max_commit_keys - _STEP_KEYS
        self._bytes = 0
        self._cached: dict[str, int] = {}
        """How many bytes each entry in the cache takes."""
        self._without_cache = 0

    def begin(self) -> GroupMember:
        """Return a new transaction, which can be added after it has run."""
        return GroupMember(self._binding.store, self)

    def fits(self, txn: GroupMember) -> bool:
        """Return whether the next commit has room for a transaction."""
        all_ = self._all
        if self._bytes > _MAX_BYTES:
            return False
        free = self._room - len(all_._reads) - len(all_._puts) - len(all_._deletes) - len(all_._events)
        added = len(txn._deletes) + len(txn._events)
        if added + len(txn._reads) + len(txn._puts) <= free:
            return True
        added += sum(key not in all_._reads for key in txn._reads)
        return added + sum(key not in all_._puts for key in txn._puts) <= max(free, 0)

    def add(self, txn: GroupMember) -> bool:
        """Add a transaction to the next commit; return false if what it has read has changed since."""
        entries, all_ = self.entries, self._all
        reads, puts, deletes = all_._reads, all_._puts, all_._deletes
        for key, seen in txn._reads.items():
            if key not in entries:
                if _uncommitted(seen):
                    return False
                entries[key] = seen
            elif (now := entries[key]) is not seen and (now and now.value) != (seen and seen.value):
                return False
        for key in txn._reads:
            if key not in puts and key not in deletes:
                reads[key] = entries[key]
        for key, value in txn._puts.items():
            self._bytes += len(value) - len(puts.get(key, b""))
            puts[key] = value
            deletes.discard(key)
            entries[key] = Entry(key, value, ABSENT)
        for key in txn._deletes:
            puts.pop(key, None)
            deletes.add(key)
            entries[key] = None
        for event in txn._events:
            all_._events.append(event)
            self._bytes += len(event[0].value)
        return True

    async def commit(self, step: Step) -> None:
        """Commit all that was added, with the record of `step`. Afterwards the group is empty in any case."""
        all_, entries, function = self._all, self.entries, self._function
        try:
            with self._binding.operations.begin("transaction", function._name, function) as operation:
                operation.progress(all_)
                version = await all_._write(step, b"", None)
        except BaseException:
            entries.clear()
            self._room = max(1, self._room // 2)  # Fewer keys are less likely to conflict.
            self._without_cache = _COMMITS_WITHOUT_CACHE
            raise
        finally:
            self._all, self._bytes = Transaction(self._binding.store), 0
        self._room = min(self._max_keys, 2 * self._room)
        self._without_cache = max(0, self._without_cache - 1)
        for key, value in all_._puts.items():
            entries[key] = Entry(key, value, version)
        for key in all_._reads.keys() | all_.writes:
            entry = entries[key]
            self._cached[key] = _ENTRY_BYTES + (0 if entry is None else len(entry.value))
        if self._without_cache or sum(self._cached.values()) > _MAX_CACHE_BYTES:
            self.forget()
        for _, committed in all_._events:
            committed()

    def forget(self) -> None:
        """Drop the cache, except for the keys of the next commit."""
        self._cached.clear()
        for key in self.entries.keys() - self._all._reads.keys() - self._all.writes:
            del self.entries[key]


def _uncommitted(entry: Entry | None) -> bool:
    return entry is not None and entry.version == ABSENT
