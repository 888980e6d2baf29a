"""Change feeds on a centre node: for each connected edge, the keys changed since its last sync."""

from collections import Counter
from collections.abc import Callable, Collection, Iterator

import msgspec

from coterie.errors import Overloaded, ProtocolError

from ...crdt import EMPTY, CrdtEntries
from ...merged.persistence.follower import ReplicaFollower
from ...merged.state.log_state import LogState
from ...merged.state.patches import Patch
from ..shared.protocol import (
    BATCH_BYTES,
    MAX_FOLLOWED,
    MAX_REQUEST_BYTES,
    Compare,
    Fetch,
    Fetched,
    Horizon,
    SyncReply,
)
from ..shared.ranges import Digests
from .quotas import QuotaUsage

MAX_BEHIND_KEYS = 20_000


class Feeds:
    """Dispatches the changes of one map to the feeds of the edges that subscribe to the changed keys.

    Edges see only changes that are in the Log, and not the undelivered changes of their centre node.
    """

    def __init__(self, follower: ReplicaFollower) -> None:
        log = follower.replica.logged
        self.follower: ReplicaFollower = follower
        self.log: LogState = log
        self.usage: QuotaUsage = QuotaUsage(log)
        self._before = log.table.copy()
        self._by_prefix: dict[str, dict[EdgeFeed, None]] = {}
        self._lengths = Counter[int]()
        follower.replica.on_logged.append(self._changed)

    @property
    def is_current(self) -> bool:
        """Whether these feeds are still valid. They are not once the node has reloaded the map."""
        return self.follower.replica.logged is self.log

    def add(self, feed: EdgeFeed) -> None:
        """Subscribe an edge's feed to future changes under its prefixes."""
        for prefix in feed.prefixes:
            self._by_prefix.setdefault(prefix, {})[feed] = None
        self._lengths += Counter(map(len, feed.prefixes))

    def remove(self, feed: EdgeFeed) -> None:
        """Unsubscribe an edge's feed."""
        for prefix in feed.prefixes:
            del self._by_prefix[prefix][feed]
            if not self._by_prefix[prefix]:
                del self._by_prefix[prefix]
        self._lengths -= Counter(map(len, feed.prefixes))

    def horizon(self) -> Horizon:
        """Return this node's position in the map's Log: the generation, and the number of records read."""
        return self.log.generation, self.log.head.count

    def _changed(self, keys: Collection[str]) -> None:
        if not self.is_current:
            self.follower.replica.on_logged.remove(self._changed)
            subscribed: dict[EdgeFeed, None] = {}
            for feeds in self._by_prefix.values():
                subscribed |= feeds
            for feed in subscribed:
                feed.record_change(
                    "", EMPTY
                )  # This makes the edge sync, and learn that it must compare again.
        for stored in keys:
            key = stored.partition("/")[2]
            before = self._before.entries(stored)
            self._before.set(stored, self.log.get(stored))
            self.usage.record_change(stored, before)
            lengths = self._lengths if len(self._lengths) < len(key) else range(len(key) + 1)
            for length in lengths:
                for feed in self._by_prefix.get(key[:length], ()):
                    feed.record_change(key, before)
        self.usage.count()


class EdgeFeed:
    """The state of a map as one edge last saw it. `changes` advances this snapshot to the present."""

    def __init__(self, feeds: Feeds, prefixes: Collection[str], changed: Callable[[], None]) -> None:
        self._feeds = feeds
        self.follower: ReplicaFollower = feeds.follower
        self.name: str = feeds.follower.replica.name
        self.log: LogState = feeds.log
        self.prefixes: tuple[str, ...] = ()
        for prefix in sorted(prefixes):
            if not prefix.startswith(self.prefixes[-1:]):  # Skip a prefix that a shorter one covers.
                self.prefixes += (prefix,)
        self.behind: dict[str, CrdtEntries] = {}
        """For each key that has changed since the edge's last sync, the entries as of that sync."""
        self.base: str = f"{self.name}/"
        self._changed = changed
        self._numbers: dict[int, int] = {}
        self._digests: Digests | None = None

    def record_change(self, key: str, before: CrdtEntries) -> None:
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
                key = stored.removeprefix(self.base)
                yield key, self.get(key)
        yield from list(self.behind.items())

    async def _digested(self) -> Digests:
        if self._digests is None:
            self._digests = await Digests.of(self._rows())
        self._check()
        return self._digests

    async def compare(self, request: Compare) -> list[bool]:
        """Return, for each key range in the request, whether its hash differs between edge and centre."""
        digests = await self._digested()
        return [digests.fingerprint(span) != fingerprint for span, fingerprint in request.ranges]

    async def fetch(self, request: Fetch) -> Fetched:
        """Return a page of the keys that the edge lacks."""
        bounds = [bound for span in request.ranges for bound in span]
        if bounds[:-1] != sorted(bounds[:-1]) or "" in bounds[1:-1]:
            raise ProtocolError("the key ranges in a request of an edge must not overlap")
        digests = await self._digested()
        unmatched = set(request.digests)
        page = list[Patch]()
        room = BATCH_BYTES
        following = ""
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
        """Return the latest update number of each writer in `follow`, and track these writers from now on.

        The result also has each previously tracked writer whose number has changed.
        """
        reported = self._numbers | dict.fromkeys(follow, -1)
        if len(reported) > MAX_FOLLOWED:
            raise ProtocolError(f"an edge must follow at most {MAX_FOLLOWED:,} writers")
        self._numbers = {writer: self.log.seen.get(writer, 0) for writer in reported}
        return {writer: number for writer, number in self._numbers.items() if number != reported[writer]}

    def changes(self, uploaded: Collection[Patch], follow: Collection[int]) -> SyncReply:
        """Return the changes since the edge's last sync, except those that it has just `uploaded`."""
        self._check()
        self.behind.update({patch.key: patch.applied_to(self.get(patch.key)) for patch in uploaded})
        behind = self.behind
        self.behind = {}
        self._digests = None
        patches = []
        size = 0
        for key, before in behind.items():
            patch = Patch.between(key, before, self.get(key))
            if patch:
                patches.append(patch)
                size += len(msgspec.msgpack.encode(patch))
                self._check(too_large=size > MAX_REQUEST_BYTES)
        return SyncReply(patches, self.numbers(follow), self._feeds.horizon())
