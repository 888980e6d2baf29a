"""`Copy`: an edge's partial replica of one eventual map, and its changes that are not uploaded yet.

A version vector cannot describe part of a map: after a change of subscription, it would claim that the new
keys were seen and deleted. So an edge keeps numbers only for its own writers. For each key it stores

- the *value*, which the program reads and writes;
- the *mirror*, which is the state at the centre node that the edge last talked to;
- *held removals*: entries that the edge has removed, and that this centre node has not received yet.

The edge uploads the difference between mirror and value, so it needs no queue of changes.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import groupby

import msgspec

from coterie._core.codec.records import record_decoder

from ...crdt import CrdtEntries, VersionVector, unpack
from ...crdt.counters import missed_resets
from ...merged.persistence.storage import Storage
from ...merged.state.changes import ReplicaChange
from ...merged.state.durable import Durable, JournalChanges
from ...merged.state.patches import Entry, Patch
from ..shared.protocol import BATCH_BYTES, ENTRY_BYTES, MAX_SPANS, Horizon, SyncRequest

_MIRROR = "~"
"""The storage key prefix of the centre's last known state of a key. No map name starts with it."""
_HELD = "-"
"""The storage key prefix of entries that the edge has removed before its centre node received them."""
_BOOKKEEPER = 1
"""The writer id for an edge's local bookkeeping, such as storing downloads. It is never uploaded."""
_KEPT_WRITERS = 4


class CopyScope(msgspec.Struct):
    """The persistent sync metadata of an edge's copy of a map: key prefixes, writer ids and Log position."""

    prefixes: list[str] = []
    """The subscribed key prefixes, plus formerly subscribed ones while changes wait to be uploaded."""
    writers: list[int] = []
    """The edge's own writer ids, oldest first. The copy holds every live entry of these writers."""
    horizon: Horizon = (0, 0)
    """The Log position that the edge has synced to. A centre node behind it would serve older data."""
    retired: list[int] = []
    """Former writer ids that still have entries here, to upload again if the centre loses the entries."""


_read_scope = record_decoder(CopyScope, "the subscriptions of an edge")


class Copy:
    """An edge's partial replica of one eventual map. Its methods take keys without the map's name."""

    def __init__(self, storage: Storage[Durable], name: str, subscribed: list[str]) -> None:
        log = storage.logs[name]
        stored = storage.meta.get(f"scope/{name}")
        former = _read_scope(stored) if stored else CopyScope()
        self._storage = storage
        self.log: Durable = log
        self.subscribed: tuple[str, ...] = tuple(subscribed)
        writers = [writer for writer in former.writers if writer in log.view.seen]
        prefixes = sorted({*former.prefixes, *subscribed})
        self.scope: CopyScope = CopyScope(prefixes, writers, former.horizon, former.retired)
        self.centre: VersionVector = VersionVector()
        """The centre node's version vector, restricted to the writers that this edge has asked about."""
        self._value_prefix = f"{log.name}/"
        self._pending: dict[str, Patch] = {}
        self._touched: set[str] = set()
        self._touch([key for key, _ in log.view.table.items()])
        log.listeners.append(self._touch)

    def _user_key(self, stored: str) -> str:
        return stored[1:] if stored[0] in {_MIRROR, _HELD} else stored[len(self._value_prefix) :]

    def _touch(self, keys: Collection[str]) -> None:
        self._touched.update(map(self._user_key, keys))

    def _rows(self, kind: str) -> Iterator[tuple[str, CrdtEntries]]:
        return ((key[1:], unpack(packed)) for key, packed in self.log.view.table.items(kind))

    def mirror(self) -> Iterator[tuple[str, CrdtEntries]]:
        """Yield each key with the entries that the centre had at the last sync."""
        return self._rows(_MIRROR)

    def pending(self) -> Mapping[str, Patch]:
        """Return a patch for each key with changes that are on the edge's disk but not uploaded yet."""
        while self._touched:
            key = self._touched.pop()
            patch = Patch.between(
                key, self.log.view.get(_MIRROR + key), self.log.view.get(self._value_prefix + key)
            )
            if patch:
                self._pending[key] = patch
            else:
                self._pending.pop(key, None)
        return self._pending

    def unknown_writers(self) -> list[int]:
        """Return the writers whose latest update numbers the edge has yet to request from the centre node."""
        held = {entry[1] for _, entries in self._rows(_HELD) for entry in entries}
        return sorted(held.union(self.scope.writers) - self.centre.keys())

    def next_upload(self) -> tuple[SyncRequest, bool]:
        """Return a request with the oldest changes that the centre lacks, and whether more are left."""
        pending = self.pending()
        seen = self.log.view.seen
        room = BATCH_BYTES
        ahead = [writer for writer in self.scope.writers if seen.get(writer, 0) > self.centre[writer]]
        unsent: dict[int, list[tuple[int, str, Entry]]] = {writer: [] for writer in ahead}
        for key, patch in pending.items():
            for entry in patch.added:
                unsent[entry[1]].append((entry[2], key, entry))
        spans = dict[int, tuple[int, int]]()
        added = dict[str, list[Entry]]()
        replaced = Counter((key, each[0]) for key, patch in pending.items() for each in patch.removed)
        for writer in ahead[:MAX_SPANS]:
            last = seen[writer]
            for number, update in groupby(sorted(unsent[writer]), lambda row: row[0]):
                for _, key, entry in update:
                    added.setdefault(key, []).append(entry)
                    entry_count = max(1, replaced[key, entry[0]])
                    room -= len(key) + len(entry[3]) + (len(entry[0]) + ENTRY_BYTES) * entry_count
                if room <= 0:
                    last = number
                    break
            spans[writer] = self.centre[writer], last
            if room <= 0:
                break
        patches, left = _with_removals(pending, added)
        more = left or room <= 0 or len(ahead) > MAX_SPANS
        return SyncRequest(self.log.name, spans, patches, self.unknown_writers()), more

    async def receive(self, patches: Iterable[Patch], numbers: Mapping[int, int]) -> bool:
        """Apply the centre's `patches` and version vector. Return whether they left more to upload.

        The patches must bring the whole mirror up to date with `numbers`.
        """
        self.centre.update(numbers)
        # These may change although their mirror does not: an entry may have come and gone in the centre.
        keys = [key for key, _ in self._rows(_HELD)]
        keys += [key for key, patch in self.pending().items() if any(map(self._arrived, patch.added))]
        mirrors = {key: self.log.view.get(_MIRROR + key) for key in keys}
        for patch in patches:
            mirrors[patch.key] = patch.applied_to(
                mirrors.get(patch.key, self.log.view.get(_MIRROR + patch.key))
            )
        return await self.rebase(mirrors)

    def _arrived(self, entry: Entry) -> bool:
        return self.centre.covers(entry[1:3])

    async def rebase(self, mirrors: Mapping[str, CrdtEntries]) -> bool:
        """Store the centre's new state of some keys, and reapply the edge's own changes on top.

        Return whether this has produced new changes to upload.
        """
        log = self.log
        patches = list[Patch]()
        author = _BOOKKEEPER
        due = False
        # A restored disk does not know the later updates of its writers. Those count as somebody else's.
        written = VersionVector({writer: log.staged.seen.get(writer, 0) for writer in self.scope.writers})
        for key, mirror in sorted(mirrors.items()):
            stored_keys = self._value_prefix + key, _MIRROR + key, _HELD + key
            value, former, held = (set(log.staged.get(place)) for place in stored_keys)
            theirs = set(mirror)
            removed = held | (former - value) | {each for each in theirs - value if written.covers(each[1:3])}
            unsent = {each for each in value if written.covers(each[1:3]) and not self._arrived(each)}
            gone = {each for each in removed - theirs if self._arrived(each)}
            resets = set(missed_resets(gone, unsent, mirror, log.staged.seen.next(log.writer)))
            if resets:
                author = log.writer
            if resets or (removed & theirs) - former - value:
                due = True
            waiting = {each for each in removed - theirs - gone if not written.covers(each[1:3])}
            new = (theirs - removed) | unsent | resets, theirs, waiting
            patches += filter(None, map(Patch.between, stored_keys, (value, former, held), new, strict=False))
        if patches:
            await self._patch(patches, author)
        return due

    async def discard(self, prefix: str) -> int:
        """Undo the changes under `prefix` that are not uploaded yet. Return the number of affected keys."""
        keys = sorted(key for key in self.pending() if key.startswith(prefix))
        log = self.log
        stored_keys = [(self._value_prefix + key, _MIRROR + key) for key in keys]
        patches = [
            Patch.between(value, log.staged.get(value), log.staged.get(mirror))
            for value, mirror in stored_keys
        ]
        await self._patch(patches)
        return len(keys)

    def narrow(self) -> None:
        """Stop tracking old writer ids and unsubscribed prefixes, unless changes wait to be uploaded.

        Call `save` and `evict` afterwards.
        """
        if not self.pending():
            # Without all its entries, a writer is somebody else's: evicted entries must not count as removed.
            shrinks = not all(prefix.startswith(self.subscribed) for prefix in self.scope.prefixes)
            self.scope.prefixes = list(self.subscribed)
            present = {entry[1] for _, entries in self.mirror() for entry in entries}
            retired = (*self.scope.retired, *self.scope.writers[:-_KEPT_WRITERS])
            if shrinks:
                self.scope.retired = []
                self.scope.writers = []
            else:
                self.scope.retired = [writer for writer in retired if writer in present]
                self.scope.writers = self.scope.writers[-_KEPT_WRITERS:]

    @property
    def centre_has_lost_uploads(self) -> bool:
        """Whether the centre seems to have lost old uploads, since it lacks the oldest tracked writer.

        This detects a restore that the centre's nodes could not notice, because they also lost their disks.
        """
        return bool(self.scope.retired) and not self.centre[self.scope.writers[0]]

    async def begin_generation(self) -> None:
        """Prepare to upload this edge's entries again, after the centre's engine was restored or replaced."""
        self.scope.writers = [*self.scope.retired, *self.scope.writers]
        self.scope.retired = []
        # Their dots may now belong to other entries.
        held = [Patch.between(_HELD + key, entries, ()) for key, entries in self._rows(_HELD)]
        if held:
            await self._patch(held)

    async def save(self, horizon: Horizon) -> None:
        """Save the sync metadata on disk, with `horizon` as the Log position that the edge has reached."""
        self.scope.horizon = horizon
        await self._storage.put_meta(f"scope/{self.log.name}", msgspec.msgpack.encode(self.scope))

    async def evict(self) -> None:
        """Drop the keys that this edge no longer subscribes to, without deleting them in the centre."""
        prefixes = tuple(self.scope.prefixes)
        rows = self.log.view.table.items()
        outside = [key for key, _ in rows if not self._user_key(key).startswith(prefixes)]
        if outside:
            await self._patch([Patch.between(key, self.log.view.get(key), ()) for key in outside])

    async def _patch(self, patches: list[Patch], author: int = _BOOKKEEPER) -> None:
        log = self.log
        change = ReplicaChange("", log.staged.seen.next(author), msgspec.msgpack.encode(patches))
        log.staged.apply(change)
        await log.store(JournalChanges([change], is_own=author != _BOOKKEEPER))


def _with_removals(
    pending: Mapping[str, Patch], added: Mapping[str, list[Entry]]
) -> tuple[list[Patch], bool]:
    """Return upload patches with `added` and as many removals as fit, and whether the batch is full.

    An entry is removed together with the entry that replaces it, and never before.
    """
    patches = list[Patch]()
    room = BATCH_BYTES
    for key in sorted(pending):
        entries = added.get(key, [])
        removed = []
        paths = {entry[0] for entry in entries}
        whole = len(entries) == len(pending[key].added)
        for each in pending[key].removed:
            if each[0] in paths:
                removed.append(each)
            elif whole and room > 0:
                removed.append(each)
                room -= len(key) + len(each[0]) + ENTRY_BYTES
        if entries or removed:
            patches.append(Patch(key, entries, removed))
    return patches, room <= 0
