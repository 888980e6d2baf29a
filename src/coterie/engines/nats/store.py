"""`Store` on NATS: the servers keep the keys, each under a subject of its own."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import nullcontext
from weakref import WeakValueDictionary

from ...errors import CoterieError, InvalidArgument
from ...ports.background import collect
from ...ports.entropy import Entropy
from ...ports.store import ABSENT, Batch, Change, Commit, Entry, Page, StoreGuarantees
from ...ports.usage import Usage
from ..common.batching import Batcher
from ..common.feed import FeedWatch
from ..common.store import BaseStore
from .follower import Follower
from .jetstream import JetStream
from .keyspace import Keyspace, View
from .leases import Leases
from .plan import Plan, subjects_read
from .records import SubjectRecord, decode
from .subjects import RESERVED, filter_of, key_of, subject_of

__all__ = ["NatsStore"]

_MAX_MESSAGES = 900
"""How many messages a batch of commits has at most. The server takes 1,000."""
_MAX_NAMES_BYTES = 512 * 1024
"""How long the subjects that a batch relies on are at most. They are read by one request."""
_MAX_BATCH_BYTES = 8 * 1024 * 1024
_MAX_READS = 8
_MAX_KNOWN = 4096
"""Of how many subjects the client remembers the last sequence."""
_RETRY_S = 0.002
_BEYOND_S = 2**50


class NatsStore(BaseStore):
    """A client of the store. It holds nothing but what it has read last, to save reads before commits."""

    def __init__(
        self, jetstream: JetStream, guarantees: StoreGuarantees, *, replicas: int, entropy: Entropy
    ) -> None:
        super().__init__(guarantees)
        self._jetstream = jetstream
        self._entropy = entropy
        config = jetstream.config
        self.keyspace: Keyspace = Keyspace(
            jetstream, f"{config.prefix}-store", replicas=replicas, entropy=entropy
        )
        self._known: dict[str, SubjectRecord] = {}
        self._connection = 0
        """The number of lost connections when `_known` was filled. Another loss clears it."""
        self._gets: Batcher[str, SubjectRecord] = Batcher(
            self._read, config, max_batch=64, max_under_way=_MAX_READS, merge_equal=True
        )
        self._folders: Batcher[str, tuple[int, list[Entry]]] = Batcher(
            self._read_folder, config, max_batch=1, max_under_way=_MAX_READS, merge_equal=True
        )
        """Each watch begins by reading its whole folder, and all who wait for a lock have one there."""
        self._max_alone = 16 if replicas == 1 else 2
        """How many commits of one key are sent by themselves at a time. More are quicker in a batch."""
        self._alone: Batcher[Commit, int] = Batcher(
            self._apply, config, max_batch=1, max_under_way=self._max_alone
        )
        self._together: Batcher[Commit, int] = Batcher(self._apply, config, max_batch=512)
        self._followers: WeakValueDictionary[str, Follower] = WeakValueDictionary()
        self._leases: Leases

    async def open(self) -> None:
        """Make the stream if need be."""
        await self.keyspace.open()
        self._leases = Leases(self.keyspace, self._entropy, self._jetstream.config.operation_timeout_s)

    def queues(self) -> Iterable[Usage]:
        """Return how full its queues and pools are."""
        yield self._gets.usage("nats reads")
        yield self._folders.usage("nats reads")
        yield self._alone.usage("nats writes")
        yield self._together.usage("nats writes")

    # Reading

    async def _get(self, key: str) -> Entry | None:
        return await self.entry(key)

    async def entry(self, key: str) -> Entry | None:
        """Return the entry of `key`, which may be one of the engine's own."""
        self.check()
        return _entry(key, await self._gets.ask(subject_of(key)))

    async def _read(self, subjects: list[str], deadline: float) -> list[SubjectRecord]:
        one = await self.keyspace.read_one(subjects[0]) if len(subjects) == 1 else None
        if one is not None:
            self._remember([(subjects[0], one)])
            return [one]
        records = (await self.keyspace.read(subjects, deadline=deadline)).records
        found = [records.get(subject, SubjectRecord()) for subject in subjects]
        self._remember(zip(subjects, found, strict=True))
        return found

    async def _scan(self, prefix: str, after: str, limit: int) -> Page:
        if RESERVED in prefix:
            return Page((), (await self.keyspace.read(())).revision, more=False)
        return await self.page(prefix, after, limit)

    async def page(self, prefix: str, after: str, limit: int) -> Page:
        """Return entries as `scan` does, also of the engine's own."""

        def choose(subjects: Iterable[str]) -> list[str]:
            keys = (key for key in map(key_of, subjects) if key.startswith(prefix) and key > after)
            return [subject_of(key) for key in sorted(keys)]

        view = await self.keyspace.find(filter_of(prefix)[0], choose, limit + 1)
        self._remember(view.records.items())
        entries = [entry for entry in await _entries(view, prefix) if entry.key > after]
        # The stream's own last message may be no commit.
        revision = max((record.revision for record in view.records.values()), default=0)
        return Page(tuple(entries[:limit]), revision, more=len(entries) > limit)

    # Writing

    async def _commit(self, commit: Commit) -> int:
        return await self.apply(commit)

    async def apply(self, commit: Commit) -> int:
        """Commit as `commit` does, also keys of the engine's own."""
        self.check()
        reads = subjects_read(commit)
        written = {subject_of(key) for key in (*commit.deletes, *(put.key for put in commit.puts))}
        if len(written) == 1 and reads <= written and self._alone.waiting < self._max_alone:
            return await self._alone.ask(commit)
        weight = max(
            (len(written) + len(reads)) / _MAX_MESSAGES,
            sum(map(len, reads)) / _MAX_NAMES_BYTES,
            sum(len(put.value) for put in commit.puts) / _MAX_BATCH_BYTES,
        )
        return await self._together.ask(commit, weight)

    async def _apply(self, commits: list[Commit], deadline: float) -> list[int | Exception]:
        """Apply commits, as many at once as do not depend on each other.

        What the client remembers may be old. Then the server refuses the write, or a commit seems to fail: in
        both cases the newest records decide.
        """
        # Most keys that must be absent are new. So assume that. The server checks it, like all of `_known`.
        absent = (subject_of(c.key) for commit in commits for c in commit.checks if c.version == ABSENT)
        self._remember([(subject, SubjectRecord()) for subject in absent if subject not in self._known])
        has_leases = any(put.lease for commit in commits for put in commit.puts)
        results: dict[int, int | Exception] = {}
        must_read = False
        try:
            while len(results) < len(commits):
                # Commits of one key need a write each, and a renewal cannot wait for all of them.
                async with self._leases.turn if has_leases else nullcontext():
                    must_read = await self._write_once(results, commits, deadline, must_read=must_read)
        except CoterieError as error:  # Some may have been applied before.
            results = dict.fromkeys(range(len(commits)), error) | results
        return [results[index] for index in range(len(commits))]

    async def _write_once(
        self, results: dict[int, int | Exception], commits: list[Commit], deadline: float, *, must_read: bool
    ) -> bool:
        """Add the results of the commits that can go together. Return whether the others must read first."""
        waiting = [index for index in range(len(commits)) if index not in results]
        subjects = set().union(*(subjects_read(commits[index]) for index in waiting))
        view = None
        if must_read or not subjects <= self._known.keys():
            view = await self.keyspace.read(subjects, deadline=deadline)
            self._remember((subject, view.records.get(subject, SubjectRecord())) for subject in subjects)
        plan, planned = Plan(self._known), list[int]()
        for index in waiting:
            try:
                if plan.add(commits[index]):
                    planned.append(index)
            except CoterieError as error:
                if view is None:
                    return True
                results[index] = error
        if not (messages := plan.messages()):
            if view is not None:
                results |= dict.fromkeys(planned, view.revision)
            return view is None
        if (last := await self.keyspace.write(messages, plan.checks, deadline)) is None:
            await asyncio.sleep(_RETRY_S)
            return True
        results |= zip(planned, plan.revisions(last), strict=True)
        self._remember(
            (message.subject, decode(sequence, message.data))
            for sequence, message in enumerate(messages, last - len(messages) + 1)
        )
        return False

    def _remember(self, records: Iterable[tuple[str, SubjectRecord]]) -> None:
        """Remember records, without the values of programs. A server may come back with an older state."""
        if self._connection != self._jetstream.disconnects:
            self._connection = self._jetstream.disconnects
            self._known.clear()
        for subject, record in records:
            self._known.pop(subject, None)
            trim = record.value and subject.startswith(("k.", "p."))
            self._known[subject] = record._replace(value=b"") if trim else record
        while len(self._known) > _MAX_KNOWN:
            del self._known[next(iter(self._known))]

    # Leases

    async def _grant(self, ttl_s: float) -> int:
        if ttl_s >= _BEYOND_S:
            raise InvalidArgument(f"a lease of nats must last less than {_BEYOND_S} s, not {ttl_s} s")
        return await self._leases.grant(ttl_s)

    async def _renew(self, lease: int) -> None:
        await self._leases.renew(lease)

    async def _revoke(self, lease: int) -> None:
        await self._leases.end(lease)

    # Watches

    @property
    def watches(self) -> int:
        """How many watches there are."""
        return sum(len(follower.feed.watches) for follower in list(self._followers.values()))

    def _watch(self, prefix: str) -> FeedWatch:
        filter_, _ = filter_of(prefix)
        follower = self._followers.get(filter_)
        if follower is None:
            follower = Follower(self._jetstream, self.keyspace, self, prefix)
            self._followers[filter_] = follower
        return FeedWatch(follower.feed, prefix)

    async def snapshot(self, prefix: str) -> tuple[int, Batch]:
        """Return all entries under `prefix`, for a watch that begins."""
        self.check()
        revision, entries = await self._folders.ask(filter_of(prefix)[0])
        changes = (
            Change(each.key, each.value, each.version) for each in entries if each.key.startswith(prefix)
        )
        return revision, Batch(revision, await collect(changes), snapshot=True)

    async def _read_folder(self, filters: list[str], _deadline: float) -> list[tuple[int, list[Entry]]]:
        view = await self.keyspace.find(filters[0])
        return [(view.revision, await _entries(view, ""))]

    async def close(self) -> None:
        if self._closed:
            return
        self._closed = True
        await self._leases.close()
        for follower in list(self._followers.values()):
            follower.feed.lose_track()
            await follower.close()
        for batcher in (self._gets, self._folders, self._alone, self._together):
            await batcher.close()
        await self.keyspace.close()


def _entry(key: str, record: SubjectRecord) -> Entry | None:
    return None if record.value is None else Entry(key, record.value, record.version, record.lease)


async def _entries(view: View, prefix: str) -> list[Entry]:
    """Return the entries under `prefix` in the order of their keys."""
    entries = await collect(_entry(key_of(subject), record) for subject, record in view.records.items())
    return sorted(
        (entry for entry in entries if entry is not None and entry.key.startswith(prefix)),
        key=lambda entry: entry.key,
    )
