"""What a centre node remembers for a connected edge: the keys that have changed since its last answer."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator

import msgspec

from coterie.errors import Overloaded, ProtocolError

from ..crdt import EMPTY, CrdtEntries
from ..merged.follower import ReplicaFollower
from ..merged.logged import Logged
from ..merged.patches import Patch
from .protocol import (
    BATCH_BYTES,
    MAX_FOLLOWED,
    MAX_REQUEST_BYTES,
    Compare,
    Fetch,
    Fetched,
    Horizon,
    SyncReply,
)
from .quotas import QuotaUsage
from .ranges import Digests

__all__ = ["EdgeFeed", "Feeds"]

MAX_BEHIND_KEYS = 20_000


class Feeds:
    """The feeds of one map. A change costs time only for the edges that subscribe to its key.

    Edges see only what the Log has, and not the tail of their node.
    """

    def __init__(self, follower: ReplicaFollower) -> None:
        log = follower.replica.logged
        self.follower: ReplicaFollower = follower
        self.log: Logged = log
        self.usage: QuotaUsage = QuotaUsage(log)
        self._before = log.table.copy()
        self._by_prefix: dict[str, dict[EdgeFeed, None]] = {}
        self._lengths = Counter[int]()
        follower.replica.on_logged.append(self._changed)

    @property
    def is_current(self) -> bool:
        """False once the node has loaded the map anew."""
        return self.follower.replica.logged is self.log

    def add(self, feed: EdgeFeed) -> None:
        """Tell `feed` of the changes from now on."""
        for prefix in feed.prefixes:
            self._by_prefix.setdefault(prefix, {})[feed] = None
        self._lengths += Counter(map(len, feed.prefixes))

    def remove(self, feed: EdgeFeed) -> None:
        """Reverse `add`."""
        for prefix in feed.prefixes:
            del self._by_prefix[prefix][feed]
            if not self._by_prefix[prefix]:
                del self._by_prefix[prefix]
        self._lengths -= Counter(map(len, feed.prefixes))

    def horizon(self) -> Horizon:
        """Return what another node must have seen to be as current as this one."""
        return self.log.generation, self.log.head.count

    def _changed(self, keys: Collection[str]) -> None:
        if not self.is_current:
            self.follower.replica.on_logged.remove(self._changed)
            for feed in {feed: None for feeds in self._by_prefix.values() for feed in feeds}:
                feed.note("", EMPTY)  # Its edge asks, and is told to compare again.
        for stored in keys:
            key, before = stored.partition("/")[2], self._before.entries(stored)
            self._before.set(stored, self.log.get(stored))
            self.usage.note(stored, before)
            for length in self._lengths if len(self._lengths) < len(key) else range(len(key) + 1):
                for feed in self._by_prefix.get(key[:length], ()):
                    feed.note(key, before)
        self.usage.count()


class EdgeFeed:
    """One edge's view of one map. It stays a snapshot until `changes` moves it to the present."""

    def __init__(self, feeds: Feeds, prefixes: Collection[str], changed: Callable[[], None]) -> None:
        self._feeds = feeds
        self.follower: ReplicaFollower = feeds.follower
        self.name: str = feeds.follower.replica.name
        self.log: Logged = feeds.log
        self.prefixes: tuple[str, ...] = ()
        for prefix in sorted(prefixes):
            self.prefixes += () if prefix.startswith(self.prefixes[-1:]) else (prefix,)
        self.behind: dict[str, CrdtEntries] = {}
        """The state that the edge has of each key that has changed since."""
        self.base: str = f"{self.name}/"
        self._changed = changed
        self._numbers: dict[int, int] = {}
        self._digests: Digests | None = None

    def note(self, key: str, before: CrdtEntries) -> None:
        """Record that a key has changed."""
        if len(self.behind) < MAX_BEHIND_KEYS:
            self.behind.setdefault(key, before)
        self._changed()

    def get(self, key: str) -> CrdtEntries:
        """Return the state of a key in the snapshot."""
        return self.behind[key] if key in self.behind else self.log.get(self.base + key)

    def _check(self, *, too_large: bool = False) -> None:
        if too_large or not self._feeds.is_current or len(self.behind) >= MAX_BEHIND_KEYS:
            raise Overloaded(f"the edge has fallen behind on {self.name!r}, and will compare its keys again")

    def _rows(self) -> Iterator[tuple[str, CrdtEntries]]:
        for prefix in self.prefixes:
            for stored, _ in self.log.table.items(self.base + prefix):
                yield (key := stored.removeprefix(self.base)), self.get(key)
        yield from list(self.behind.items())

    async def _digested(self) -> Digests:
        self._digests = self._digests or await Digests.of(self._rows())
        self._check()
        return self._digests

    async def compare(self, request: Compare) -> list[bool]:
        """Return which of the edge's ranges differ."""
        digests = await self._digested()
        return [digests.fingerprint(span) != fingerprint for span, fingerprint in request.ranges]

    async def fetch(self, request: Fetch) -> Fetched:
        """Return a page of the keys that the edge lacks."""
        bounds = [bound for span in request.ranges for bound in span]
        if bounds[:-1] != sorted(bounds[:-1]) or "" in bounds[1:-1]:
            raise ProtocolError("the ranges of a request overlap")
        digests, unmatched = await self._digested(), set(request.digests)
        page, room, following = list[Patch](), BATCH_BYTES, ""
        for key in (key for span in request.ranges for key in digests.keys(span)):
            if room <= 0:
                following = key
                break
            if digests.by_key[key] in unmatched:
                unmatched.remove(digests.by_key[key])
            else:
                page.append(Patch(key, list(self.get(key)), []))
                room -= len(msgspec.msgpack.encode(page[-1]))
        return Fetched(
            page, [index for index, each in enumerate(request.digests) if each in unmatched], following
        )

    def numbers(self, follow: Collection[int]) -> dict[int, int]:
        """Return the numbers of the writers in `follow`, and those of earlier ones that have changed."""
        told = self._numbers | dict.fromkeys(follow, -1)
        if len(told) > MAX_FOLLOWED:
            raise ProtocolError(f"an edge follows more than {MAX_FOLLOWED:,} writers")
        self._numbers = {writer: self.log.seen.get(writer, 0) for writer in told}
        return {writer: number for writer, number in self._numbers.items() if number != told[writer]}

    def changes(self, uploaded: Collection[Patch], follow: Collection[int]) -> SyncReply:
        """Return all that the edge lacks, given that it applies what it has `uploaded` to its mirror."""
        self._check()
        self.behind.update({patch.key: patch.applied_to(self.get(patch.key)) for patch in uploaded})
        behind, self.behind, self._digests = self.behind, {}, None
        patches, size = [], 0
        for key, before in behind.items():
            if patch := Patch.between(key, before, self.get(key)):
                patches.append(patch)
                size += len(msgspec.msgpack.encode(patch))
                self._check(too_large=size > MAX_REQUEST_BYTES)
        return SyncReply(patches, self.numbers(follow), self._feeds.horizon())
