"""`Draft`: a commit in the making. Every write to a strong map is drafted in one, alone or in a transaction.

It knows keys and bytes as the Store has them. What they mean is up to `MapBinding`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import TypeAlias

from ...errors import InvalidArgument, LeaseLost
from ...kernel import Retention, Step
from ...ports.store import Check, Commit, Entry, Put, Range, Store, version_of
from .batches import read_many
from .fencing import Fencing, all_of, commit_fenced, unapplied
from .two_phase import Decision

__all__ = ["Chore", "Draft"]

Chore: TypeAlias = Callable[["Draft"], Awaitable[object]]
"""Work that a write needs before its commit, but that cannot be done when the write is drafted."""


class Draft:
    """What one attempt has read and wants to write. It commits only if what it has read is unchanged."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.reads: dict[str, Entry | None] = {}
        self.expected: dict[str, int] = {}
        """The versions that keys must have, whether or not they were read."""
        self.ranges: list[Range] = []
        self.fences: list[Fencing] = []
        self.puts: dict[str, bytes] = {}
        self.deletes: set[str] = set()
        self.leases: dict[str, tuple[int, Retention]] = {}
        """For the puts that expire: their lease, and where it came from."""
        self.callbacks: list[Callable[[], None]] = []
        """What to call when it is committed."""
        self.events: list[tuple[Put, Callable[[], None]]] = []
        """The write that publishes each event, and what to call when it is committed."""
        self.ended = False
        """Whether the function of its transaction has ended."""
        self._chores: dict[object, tuple[Chore, ...]] = {}

    async def fetch(self, stored: str) -> Entry | None:
        """Return an entry, without adding it to `reads`."""
        return await unapplied(self.store.get(stored))

    async def read_all(self, keys: Iterable[str]) -> None:
        """Add keys to `reads`, so that the commit checks them."""
        unread = [key for key in keys if key not in self.reads]
        self.reads.update(zip(unread, await read_many(self.store, unread, self.fetch), strict=True))

    async def read(self, stored: str) -> bytes | None:
        """Return the value that a key has after the writes so far. The commit checks what was read."""
        if stored in self.puts or stored in self.deletes:
            return self.puts.get(stored)
        await self.read_all([stored])
        return None if (entry := self.reads[stored]) is None else entry.value

    async def retain(self, stored: str, value: bytes, retention: Retention) -> None:
        """Write a key that expires."""
        self.leases[stored] = await retention.lease(), retention
        self.put(stored, value)

    def put(self, stored: str, value: bytes) -> None:
        """Write a key, in place of an earlier write and its chores."""
        self.puts[stored] = value
        self.deletes.discard(stored)
        self._chores.pop(stored, None)

    def delete(self, stored: str) -> None:
        """Delete a key, in place of an earlier write and its chores."""
        self.puts.pop(stored, None)
        self.deletes.add(stored)
        self._chores.pop(stored, None)

    def defer(self, subject: object, *chores: Chore) -> None:
        """Let `prepare` do chores for a subject: in place of its earlier ones, and last of all."""
        self._chores.pop(subject, None)
        self._chores[subject] = chores

    def check_open(self) -> None:
        """Raise `InvalidArgument` if it has ended."""
        if self.ended:
            raise InvalidArgument(
                "the transaction is over: its function has ended, so nothing can be added to its commit",
                hint="await all that uses `txn` before the function returns",
            )

    def require_own_commit(self) -> None:
        """Raise if it shares its commit with other drafts, which only the members of a group do."""

    async def prepare(self) -> None:
        """Do the chores. Call this once, when all writes are drafted."""
        for chores in self._chores.values():
            for chore in chores:
                await chore(self)

    def checks(self) -> tuple[Check, ...]:
        """Return the versions on which the commit depends."""
        versions = {key: version_of(entry) for key, entry in self.reads.items()} | self.expected
        return tuple(map(Check, versions, versions.values()))

    def unchanged(self) -> Commit:
        """Return a commit that writes nothing, and succeeds while all that was read is unchanged."""
        return Commit(checks=self.checks(), ranges=tuple(self.ranges))

    def as_commit(self, decision: Decision | None = None) -> Commit:
        """Return its writes and checks, with the `decision` about other databases if there is one."""
        leases, checks = self.leases, self.checks()
        puts = [Put(key, value, leases[key][0] if key in leases else 0) for key, value in self.puts.items()]
        if decision is not None:
            puts.append(decision.put)
            checks += (decision.check,)
        puts += [put for put, _ in self.events]
        return Commit(tuple(puts), tuple(sorted(self.deletes)), checks, ranges=tuple(self.ranges))

    async def commit(self, step: Step | None, result: bytes = b"", decision: Decision | None = None) -> int:
        """Commit, and record `result` as that of the `step`, if there is one. Return the revision."""
        commit, fences = self.as_commit(decision), self.fences
        if step is not None:
            commit = await step.add_to(commit, result, "" if decision is None else decision.id)
            fences = [*fences, step.owner]
        fence = all_of(fences)
        if commit.puts or commit.deletes:
            try:
                return await commit_fenced(self.store, commit, fence)
            except LeaseLost:
                for _, retention in self.leases.values():
                    retention.forget()
                raise
        if fences or len(self.reads) > 1:
            return await unapplied(commit_fenced(self.store, commit, fence))
        return 0  # A single linearizable read needs no check: it was true when it was made.

    def notify(self) -> None:
        """Tell the topics, and whoever else has asked, that it is committed."""
        for callback in self.callbacks:
            callback()
        for _, committed in self.events:
            committed()
