"""`Copy`: an edge's part of one eventual map, and what the centre still lacks of it.

A version vector cannot describe part of a map: after a change of subscription, it would claim that the new
keys were seen and deleted. So an edge keeps numbers only for its own writers. For each key it stores

- the *value*, which the program reads and writes;
- the *mirror*, which is the state at the centre node that the edge last talked to;
- *held removals*: entries that the edge has removed, and that this centre node has not received yet.

What the edge has to upload is the difference between mirror and value. So it needs no log.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import groupby

import msgspec

from coterie._core.codec.records import record_decoder

from ..crdt import CrdtEntries, VersionVector, unpack
from ..crdt.counters import missed_resets
from ..merged.changes import ReplicaChange
from ..merged.durable import Durable, JournalChanges
from ..merged.patches import Entry, Patch
from ..merged.storage import Storage
from .protocol import BATCH_BYTES, ENTRY_BYTES, MAX_SPANS, Horizon, SyncRequest

__all__ = ["Copy"]

_MIRROR, _HELD = "~", "-"
"""What the keys of the log start with, besides those of values. No map has such a name."""
_BOOKKEEPER = 1
"""The writer of the changes that only record what the centre has sent. Its dots never leave the edge."""
_KEPT_WRITERS = 4


class CopyScope(msgspec.Struct):
    """What a copy is responsible for. It is stored beside the log."""

    prefixes: list[str] = []
    """The subscribed ones, and former ones while changes are waiting to be uploaded."""
    writers: list[int] = []
    """The edge's own writers, oldest first. It holds every live entry of theirs."""
    horizon: Horizon = (0, 0)
    """A centre node that has not read so far would take the edge back in time."""
    retired: list[int] = []
    """Earlier writers that still have entries here. If the centre loses those, the edge sends them again."""


_read_scope = record_decoder(CopyScope, "the subscriptions of an edge")


class Copy:
    """Keys are the program's, without the name of the map."""

    def __init__(self, storage: Storage[Durable], name: str, subscribed: list[str]) -> None:
        log = storage.logs[name]
        former = _read_scope(stored) if (stored := storage.meta.get(f"scope/{name}")) else CopyScope()
        self._storage = storage
        self.log: Durable = log
        self.subscribed: tuple[str, ...] = tuple(subscribed)
        writers = [writer for writer in former.writers if writer in log.view.seen]
        prefixes = sorted({*former.prefixes, *subscribed})
        self.scope: CopyScope = CopyScope(prefixes, writers, former.horizon, former.retired)
        self.centre: VersionVector = VersionVector()
        """The numbers that the centre node has of the writers that the edge follows."""
        self._value = f"{log.name}/"
        self._pending: dict[str, Patch] = {}
        self._touched: set[str] = set()
        self._touch([key for key, _ in log.view.table.items()])
        log.listeners.append(self._touch)

    def _plain(self, stored: str) -> str:
        return stored[1:] if stored[0] in {_MIRROR, _HELD} else stored[len(self._value) :]

    def _touch(self, keys: Collection[str]) -> None:
        self._touched.update(map(self._plain, keys))

    def _rows(self, kind: str) -> Iterator[tuple[str, CrdtEntries]]:
        return ((key[1:], unpack(packed)) for key, packed in self.log.view.table.items(kind))

    def mirror(self) -> Iterator[tuple[str, CrdtEntries]]:
        """Yield the keys as the centre has them."""
        return self._rows(_MIRROR)

    def pending(self) -> Mapping[str, Patch]:
        """Return what the centre lacks, by key. It includes only what is on the disk."""
        while self._touched:
            key = self._touched.pop()
            if patch := Patch.between(
                key, self.log.view.get(_MIRROR + key), self.log.view.get(self._value + key)
            ):
                self._pending[key] = patch
            else:
                self._pending.pop(key, None)
        return self._pending

    def unknown_writers(self) -> list[int]:
        """Return the writers whose numbers the edge needs, and has not asked this centre node for."""
        held = {entry[1] for _, entries in self._rows(_HELD) for entry in entries}
        return sorted(held.union(self.scope.writers) - self.centre.keys())

    def next_upload(self) -> tuple[SyncRequest, bool]:
        """Return a request with the oldest changes that the centre lacks, and whether more are left."""
        pending, seen, room = self.pending(), self.log.view.seen, BATCH_BYTES
        ahead = [writer for writer in self.scope.writers if seen.get(writer, 0) > self.centre[writer]]
        unsent: dict[int, list[tuple[int, str, Entry]]] = {writer: [] for writer in ahead}
        for key, patch in pending.items():
            for entry in patch.added:
                unsent[entry[1]].append((entry[2], key, entry))
        spans, added = dict[int, tuple[int, int]](), dict[str, list[Entry]]()
        replaced = Counter((key, each[0]) for key, patch in pending.items() for each in patch.removed)
        for writer in ahead[:MAX_SPANS]:
            last = seen[writer]
            for number, update in groupby(sorted(unsent[writer]), lambda row: row[0]):
                for _, key, entry in update:
                    added.setdefault(key, []).append(entry)
                    room -= (
                        len(key)
                        + len(entry[3])
                        + (len(entry[0]) + ENTRY_BYTES) * (replaced[key, entry[0]] or 1)
                    )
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
        """Apply the `patches` that make the whole mirror current, as of the centre's `numbers`."""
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
        """Replace the mirrors of some keys, and put the edge's own changes on top of them.

        Return whether that has led to something new to upload.
        """
        log, patches, author, due = self.log, list[Patch](), _BOOKKEEPER, False
        # A restored disk does not know the later updates of its writers. Those count as somebody else's.
        written = VersionVector({writer: log.staged.seen.get(writer, 0) for writer in self.scope.writers})
        for key, mirror in sorted(mirrors.items()):
            places = self._value + key, _MIRROR + key, _HELD + key
            value, former, held = (set(log.staged.get(place)) for place in places)
            theirs = set(mirror)
            removed = held | (former - value) | {each for each in theirs - value if written.covers(each[1:3])}
            unsent = {each for each in value if written.covers(each[1:3]) and not self._arrived(each)}
            gone = {each for each in removed - theirs if self._arrived(each)}
            if resets := set(missed_resets(gone, unsent, mirror, log.staged.seen.next(log.writer))):
                author = log.writer
            due = due or bool(resets or (removed & theirs) - former - value)
            waiting = {each for each in removed - theirs - gone if not written.covers(each[1:3])}
            new = (theirs - removed) | unsent | resets, theirs, waiting
            patches += filter(None, map(Patch.between, places, (value, former, held), new))
        if patches:
            await self._patch(patches, author)
        return due

    async def discard(self, prefix: str) -> int:
        """Undo the changes that the centre lacks of the keys with `prefix`. Return the number of keys."""
        keys, log = sorted(key for key in self.pending() if key.startswith(prefix)), self.log
        places = [(self._value + key, _MIRROR + key) for key in keys]
        patches = [
            Patch.between(value, log.staged.get(value), log.staged.get(mirror)) for value, mirror in places
        ]
        await self._patch(patches)
        return len(keys)

    def narrow(self) -> None:
        """Give up old writers and former prefixes, unless changes are waiting. Then `save` and `evict`."""
        if not self.pending():
            # Without all its entries, a writer is somebody else's: evicted entries must not count as removed.
            shrinks = not all(prefix.startswith(self.subscribed) for prefix in self.scope.prefixes)
            self.scope.prefixes = list(self.subscribed)
            present = {entry[1] for _, entries in self.mirror() for entry in entries}
            retired = (*self.scope.retired, *self.scope.writers[:-_KEPT_WRITERS])
            self.scope.retired = [] if shrinks else [writer for writer in retired if writer in present]
            self.scope.writers = [] if shrinks else self.scope.writers[-_KEPT_WRITERS:]

    @property
    def centre_has_gone_back(self) -> bool:
        """Whether the centre may lack entries of retired writers, since it lacks the writer after them.

        Nodes that have lost their disks cannot notice a restore, so they begin no new generation.
        """
        return bool(self.scope.retired) and not self.centre[self.scope.writers[0]]

    async def begin_generation(self) -> None:
        """The centre's engine was restored or replaced. An entry that it lacks may never have reached it."""
        self.scope.writers, self.scope.retired = [*self.scope.retired, *self.scope.writers], []
        # Their dots may now belong to other entries.
        if held := [Patch.between(_HELD + key, entries, ()) for key, entries in self._rows(_HELD)]:
            await self._patch(held)

    async def save(self, horizon: Horizon) -> None:
        """Store the scope, with a new horizon."""
        self.scope.horizon = horizon
        await self._storage.put_meta(f"scope/{self.log.name}", msgspec.msgpack.encode(self.scope))

    async def evict(self) -> None:
        """Drop the keys outside the scope from this edge only."""
        prefixes, rows = tuple(self.scope.prefixes), self.log.view.table.items()
        outside = [key for key, _ in rows if not self._plain(key).startswith(prefixes)]
        if outside:
            await self._patch([Patch.between(key, self.log.view.get(key), ()) for key in outside])

    async def _patch(self, patches: list[Patch], author: int = _BOOKKEEPER) -> None:
        log = self.log
        log.staged.apply(
            change := ReplicaChange("", log.staged.seen.next(author), msgspec.msgpack.encode(patches))
        )
        await log.store(JournalChanges([change], is_own=author != _BOOKKEEPER))


def _with_removals(
    pending: Mapping[str, Patch], added: Mapping[str, list[Entry]]
) -> tuple[list[Patch], bool]:
    """Return patches that add `added` and remove what fits, and whether removals were left for lack of room.

    An entry is removed together with the entry that replaces it, and never before.
    """
    patches, room = list[Patch](), BATCH_BYTES
    for key in sorted(pending):
        entries, removed = added.get(key, []), []
        paths, whole = {entry[0] for entry in entries}, len(entries) == len(pending[key].added)
        for each in pending[key].removed:
            if each[0] in paths:
                removed.append(each)
            elif whole and room > 0:
                removed.append(each)
                room -= len(key) + len(each[0]) + ENTRY_BYTES
        if entries or removed:
            patches.append(Patch(key, entries, removed))
    return patches, room <= 0
