"""Group commit: many transactions of one process in a single commit.

Each member of a group runs against the writes of the members before it, and joins the group if the values
that it read are still current (Dalessandro, Spear and Scott, "NOrec", 2010). To the Store, the group is one
transaction: the Store checks the versions of everything that the members read, and commits all members or
none. A hot key therefore costs one write for the whole group.
"""

from ..effects import Step
from ..ports.store import ABSENT, Entry, Store
from ..storage.commits import EXECUTION_KEYS, items_per_commit
from .draft import Draft

_MAX_BYTES = 256 * 1024
_MAX_CACHE_BYTES = 1024 * 1024
_ENTRY_BYTES = 200
"""The approximate memory overhead of a cached entry, in addition to its value."""
_COMMITS_WITHOUT_CACHE = 16
"""How many commits bypass the cache after a conflict. Other writers would keep making the cache stale."""


class NeedsOwnCommit(Exception):
    """The transaction must run outside the group, because it scans, or uses a fence or another database."""


class MemberDraft(Draft):
    """The draft of a group member. It reads through the group's `entries`."""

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

    @property
    def has_read_uncommitted(self) -> bool:
        """Whether this draft has read a value that its group had not committed yet."""
        return any(map(_uncommitted, self.reads.values()))


class TransactionGroup:
    """Collects transactions into one commit at a time. Nothing may be added while `commit` is running."""

    def __init__(self, store: Store) -> None:
        self.entries: dict[str, Entry | None] = {}
        """The entries that members read: the group's unversioned writes, and a cache of the Store."""
        self.draft: Draft = Draft(store)
        """The draft of the next commit."""
        self._max_keys = self._room = items_per_commit(store, reserve=EXECUTION_KEYS)
        self._bytes = 0
        self._cached: dict[str, int] = {}
        """The size of each cached entry, in bytes."""
        self._without_cache = 0

    def fits(self, draft: Draft, more_keys: int = 0, more_bytes: int = 0) -> bool:
        """Return whether the next commit has room for `draft`, plus `more_keys` and `more_bytes`."""
        all_ = self.draft
        if self._bytes + more_bytes > _MAX_BYTES:
            return False
        free = (
            self._room - more_keys - len(all_.reads) - len(all_.puts) - len(all_.deletes) - len(all_.outgoing)
        )
        added = len(draft.deletes) + len(draft.outgoing)
        if added + len(draft.reads) + len(draft.puts) <= free:
            return True
        added += sum(key not in all_.reads for key in draft.reads)
        return added + sum(key not in all_.puts for key in draft.puts) <= max(free, 0)

    def add(self, draft: MemberDraft) -> bool:
        """Add a transaction to the next commit. Return False if a value that it read has since changed."""
        entries = self.entries
        all_ = self.draft
        reads = all_.reads
        puts = all_.puts
        deletes = all_.deletes
        if draft.reads and draft.entries is not entries:
            # The draft predates a failed commit. Adding it could keep bringing back the stale entry that
            # caused the failure.
            return False
        for key, seen in draft.reads.items():
            if key not in entries:
                if _uncommitted(seen):
                    return False
                entries[key] = seen
                continue
            now = entries[key]
            if now is not seen and (now and now.value) != (seen and seen.value):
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
        for write in draft.outgoing:
            all_.outgoing.append(write)
            self._bytes += len(write[0].value)
        return True

    async def commit(self, step: Step) -> int:
        """Commit all added transactions as `step`, and return the revision.

        The group is empty afterwards, even if the commit fails.
        """
        all_ = self.draft
        entries = self.entries
        try:
            version = await all_.commit(step)
        except BaseException:
            entries.clear()
            self.entries = {}
            self._room = max(1, self._room // 2)  # Fewer keys are less likely to conflict.
            self._without_cache = _COMMITS_WITHOUT_CACHE
            raise
        finally:
            self.draft = Draft(all_.store)
            self._bytes = 0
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
        return version

    def forget(self) -> None:
        """Drop the cache, except for the keys of the next commit."""
        self._cached.clear()
        for key in (
            self.entries.keys() - self.draft.reads.keys() - self.draft.puts.keys() - self.draft.deletes
        ):
            del self.entries[key]


def _uncommitted(entry: Entry | None) -> bool:
    return entry is not None and entry.version == ABSENT
