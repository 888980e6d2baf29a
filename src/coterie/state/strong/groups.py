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
from ...kernel.commits import EXECUTION_KEYS, fitting
from ...ports.context import current
from ...ports.store import ABSENT, Entry, Store
from .draft import Draft
from .transactions import Transaction, Transactional, TransactionBinding, no_effects

__all__ = ["GroupMember", "NeedsOwnCommit", "TransactionGroup"]

_MAX_BYTES = 256 * 1024
_MAX_CACHE_BYTES = 1024 * 1024
_ENTRY_BYTES = 200
"""About how much memory an entry takes beside its value."""
_COMMITS_WITHOUT_CACHE = 16
"""After a conflict. Others write these keys, so what this process remembers is probably stale."""


class NeedsOwnCommit(Exception):
    """The transaction scans, or uses a fence or another database. It must run outside the group."""


class _MemberDraft(Draft):
    """Reads through the `entries` of its group."""

    def __init__(self, store: Store, entries: dict[str, Entry | None]) -> None:
        super().__init__(store)
        self.refused: bool = False
        self.entries: dict[str, Entry | None] = entries

    async def fetch(self, stored: str) -> Entry | None:
        if stored in self.entries:
            return self.entries[stored]
        return self.entries.setdefault(stored, await super().fetch(stored))

    def require_own_commit(self) -> None:
        self.refused = True
        raise NeedsOwnCommit


class GroupMember(Transaction):
    """A transaction that shares its commit with the rest of its group."""

    draft: _MemberDraft

    async def run(self, function: Callable[[Any, Transaction], Awaitable[None]], argument: Any) -> None:
        """Run `function(argument, txn)`. Raises `NeedsOwnCommit`, even if the function catches that."""
        scope = current().execution = no_effects()
        try:
            await function(argument, self)
        except Exception:
            if not self.draft.refused:
                raise
        finally:
            self.draft.ended = scope.is_over = True
        if self.draft.refused:
            raise NeedsOwnCommit
        await self.draft.prepare()

    async def is_current(self) -> bool:
        """Return whether all that it has read is in the Store now. If not, its error means nothing."""
        if any(map(_uncommitted, self.draft.reads.values())):
            return False
        try:
            if self.draft.reads:
                await self.draft.store.commit(self.draft.unchanged())
        except Conflict:
            return False
        return True


class TransactionGroup:
    """Collects transactions for one commit after the other. Nothing may be added during `commit`."""

    def __init__(self, binding: TransactionBinding, function: Transactional[..., Any]) -> None:
        self.entries: dict[str, Entry | None] = {}
        """What members read: the group's writes, without a version yet, and a cache of the Store."""
        self._binding = binding
        self._function = function
        self._all = Draft(binding.store)
        self._max_keys = self._room = fitting(binding.store, reserve=EXECUTION_KEYS)
        self._bytes = 0
        self._cached: dict[str, int] = {}
        """How many bytes each entry in the cache takes."""
        self._without_cache = 0

    def begin(self) -> GroupMember:
        """Return a new transaction, which can be added after it has run."""
        return GroupMember(_MemberDraft(self._binding.store, self.entries))

    def fits(self, txn: GroupMember) -> bool:
        """Return whether the next commit has room for a transaction."""
        all_, draft = self._all, txn.draft
        if self._bytes > _MAX_BYTES:
            return False
        free = self._room - len(all_.reads) - len(all_.puts) - len(all_.deletes) - len(all_.events)
        added = len(draft.deletes) + len(draft.events)
        if added + len(draft.reads) + len(draft.puts) <= free:
            return True
        added += sum(key not in all_.reads for key in draft.reads)
        return added + sum(key not in all_.puts for key in draft.puts) <= max(free, 0)

    def add(self, txn: GroupMember) -> bool:
        """Add a transaction to the next commit; return false if what it has read has changed since."""
        entries, all_, draft = self.entries, self._all, txn.draft
        reads, puts, deletes = all_.reads, all_.puts, all_.deletes
        if draft.reads and draft.entries is not entries:
            return False  # It may bring back the stale entry that made a commit fail, again and again.
        for key, seen in draft.reads.items():
            if key not in entries:
                if _uncommitted(seen):
                    return False
                entries[key] = seen
            elif (now := entries[key]) is not seen and (now and now.value) != (seen and seen.value):
                return False
        for key in draft.reads:
            if key not in puts and key not in deletes:
                reads[key] = entries[key]
        for key, value in draft.puts.items():
            self._bytes += len(value) - len(puts.get(key, b""))
            puts[key] = value
            deletes.discard(key)
            entries[key] = Entry(key, value, ABSENT)
        for key in draft.deletes:
            puts.pop(key, None)
            deletes.add(key)
            entries[key] = None
        all_.leases |= draft.leases
        all_.callbacks += draft.callbacks
        for event in draft.events:
            all_.events.append(event)
            self._bytes += len(event[0].value)
        return True

    async def commit(self, step: Step) -> None:
        """Commit all that was added, with the record of `step`. Afterwards the group is empty in any case."""
        all_, entries, function = self._all, self.entries, self._function
        try:
            with self._binding.operations.begin("transaction", function.name, function) as operation:
                operation.progress(Transaction(all_))
                version = await all_.commit(step)
        except BaseException:
            entries.clear()
            self.entries = {}
            self._room = max(1, self._room // 2)  # Fewer keys are less likely to conflict.
            self._without_cache = _COMMITS_WITHOUT_CACHE
            raise
        finally:
            self._all, self._bytes = Draft(self._binding.store), 0
        self._room = min(self._max_keys, 2 * self._room)
        self._without_cache = max(0, self._without_cache - 1)
        for key, value in all_.puts.items():
            entries[key] = Entry(key, value, version)
        for key in all_.reads.keys() | all_.puts.keys() | all_.deletes:
            entry = entries[key]
            self._cached[key] = _ENTRY_BYTES + (0 if entry is None else len(entry.value))
        if self._without_cache or sum(self._cached.values()) > _MAX_CACHE_BYTES:
            self.forget()
        all_.notify()

    def forget(self) -> None:
        """Drop the cache, except for the keys of the next commit."""
        self._cached.clear()
        for key in self.entries.keys() - self._all.reads.keys() - self._all.puts.keys() - self._all.deletes:
            del self.entries[key]


def _uncommitted(entry: Entry | None) -> bool:
    return entry is not None and entry.version == ABSENT
