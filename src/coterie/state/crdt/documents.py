"""How a document of the library loro is stored in entries.

An entry holds either one update or a snapshot, and the document is what loro makes of them all. When the
updates outweigh the snapshot, the next writer replaces them with a new snapshot. A snapshot has a header:

- `truncations` counts how often history was cut. The snapshot with the highest count is loaded first, because
  loro ignores a shallow snapshot in a document that is not empty (loro-dev/loro#1040).
- `salt` changes whenever history is cut or starts over. It is part of each writer's peer id, so no writer
  reuses the id of an operation that it no longer has.
"""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from typing import Any

from loro import ExportMode, LoroDoc

from ...errors import TooLarge
from . import paths, tree
from .entries import EMPTY, Draft, Entries, Entry

__all__ = ["Document"]

MIN_UPDATE_BYTES = 4096
"""Updates are not replaced with a snapshot until they are this large together."""
MIN_HISTORY_BYTES = 128 * 1024
"""Less history is never cut, since a node that was forgotten may still send edits that depend on it."""
MAX_BYTES = 768 * 1024
"""A snapshot must fit in one delta. A document that has grown larger can only shrink."""

_MAGIC = b"loro" + bytes(12)  # Every export starts with it, so entries leave it out.
_MAX_CACHED = 64
_cache: OrderedDict[Entry, Document] = OrderedDict()


class Document:
    """A loaded document. It has one user from `load` until `release`, so a failed edit is never cached."""

    def __init__(self, path: bytes, base: Entry | None) -> None:
        self.loro: LoroDoc = LoroDoc()  # type: ignore[no-untyped-call]
        self.items: Any = (
            self.loro.get_text("t") if path.endswith(paths.TEXT) else self.loro.get_movable_list("s")
        )
        """loro's container, which holds the content."""
        self.stranded: list[Entry] = []
        """Entries that loro cannot apply: they are damaged, or depend on history that was cut."""
        self._path, self._base = path, base
        self._entries = EMPTY  # Of the whole key.
        self._truncations, self._salt = paths.SNAPSHOT_HEADER.unpack_from(base[3]) if base else (0, 0)
        self._before = self.loro.oplog_vv
        self._size = self._length = self._writer = 0

    @staticmethod
    def load(entries: Entries, path: bytes) -> Document:
        """Return the document at `path`. The result does not depend on what is cached."""
        snapshots = entries.at(path + paths.SNAPSHOT)
        if len(snapshots) > 1:
            snapshots = tuple(sorted(snapshots, key=lambda entry: entry[3], reverse=True))
        base = snapshots[0] if snapshots else None
        document = _cache.pop(base, None) if base else None
        if document is None or not (entries is document._entries or document._catch_up(entries)):
            document, updates = Document(path, base), entries.at(path)
            applied = [document._import([entry]) for entry in snapshots]
            if not (document._import(list(updates)) and all(applied)):
                document = Document(path, base)
                document._salvage([*snapshots, *updates])
            document._entries = entries
            document._size = sum(len(entry[3]) for entry in document.applied())
        return document

    def applied(self) -> list[Entry]:
        """Return the entries that are not stranded."""
        return [entry for entry in self._entries.under(self._path) if entry not in self.stranded]

    def release(self) -> None:
        """Let the next `load` reuse the document."""
        if self._base is not None:
            _cache[self._base] = self
            if len(_cache) > _MAX_CACHED:
                _cache.popitem(last=False)

    def _catch_up(self, entries: Entries) -> bool:
        """Apply the new updates in `entries`. Return False if the document must be loaded from scratch."""
        removed, added = tree.difference(self._entries.root, entries.root)
        if removed and any(entry[0].startswith(self._path) for entry in removed):
            return False
        new = sorted([entry for entry in added if entry[0].startswith(self._path)])
        for entry in new:
            if self.stranded or _is_snapshot(entry):
                return False
            self._size += len(entry[3])
        self._entries = entries
        return self._import(new)

    def _import(self, entries: list[Entry]) -> bool:
        """Return whether loro applied all of `entries`."""
        try:
            if len(entries) == 1:  # Several times faster than a batch of one.
                return self.loro.import_(_export_in(entries[0])).pending is None
            return not entries or self.loro.import_batch(list(map(_export_in, entries))).pending is None
        except (KeyboardInterrupt, SystemExit):
            raise
        except BaseException:  # noqa: BLE001 - loro's errors are not subclasses of Exception
            return False

    def _salvage(self, entries: list[Entry]) -> None:
        """Apply those of `entries` that can be applied."""
        waiting = [entry for entry in entries if not self._import([entry])]
        self.stranded = [entry for entry in waiting if not self._import([entry])]

    def unrelated(self) -> Document | None:
        """Return the stranded entries as a document, if they form one that shares no history with this one.

        That happens when a node that does not have the key yet writes to it after its history was cut.
        """
        other = Document(self._path, None)
        other._salvage(self.stranded)
        other._entries = Entries.of(self.stranded)
        ours, theirs = (each.loro.oplog_vv.to_spans().inner().keys() for each in (self, other))
        return other if theirs and ours.isdisjoint(theirs) else None

    def begin(self, draft: Draft) -> None:
        """Prepare for edits by the writer of `draft`."""
        if self._base is None:
            self._salt = _hash(*draft.dot)
        if self.stranded:  # They may hold operations of this writer, whose ids must not be used again.
            self.loro.peer_id = _hash(_hash(*draft.dot), self._salt)
        elif self._writer != draft.dot[0]:
            self._writer = draft.dot[0]
            self.loro.peer_id = _hash(self._writer, self._salt)
        self._before, self._length = self.loro.oplog_vv, len(self.items)

    def save(self, draft: Draft) -> None:
        """Put the edits since `begin` into `draft`, and release the document."""
        self.loro.commit()
        if len(self.items) != self._length or not self._before.includes_vv(self.loro.oplog_vv):
            update = self.loro.export(ExportMode.Updates(self._before)).removeprefix(_MAGIC)
            self._size += len(update)
            limit = 2 * len(self._base[3] if self._base else b"") + MIN_UPDATE_BYTES
            # An edit of an empty document must not depend on entries, which `truncate` may be removing.
            due = not self._length or self._size > limit
            snapshot = self.loro.export(ExportMode.Snapshot()) if due else b""
            if len(snapshot) > MAX_BYTES and len(self.items) >= self._length:
                raise TooLarge(
                    f"a document may take {MAX_BYTES:,} bytes with its history, not {len(snapshot):,}",
                    hint="split it over several keys; history is only cut while all replicas are reachable",
                )
            if 0 < len(snapshot) <= MAX_BYTES:
                self._replace(draft, snapshot)
            else:
                draft.put(self._path, update, ())
            self._entries = draft.entries
        self.release()

    def truncate(self, draft: Draft) -> None:
        """Drop the history if that is worthwhile. All entries must be stable."""
        empty = self.items.is_empty()
        if empty and not self._truncations:
            draft.drop(self.applied())
            return
        if not empty and not worth_truncating(self._size, 0):
            self.release()
            return
        shallow = self.loro.export(ExportMode.ShallowSnapshot(self.loro.oplog_frontiers))
        if len(shallow) > MAX_BYTES:
            return
        history = len(self.loro.export(ExportMode.Snapshot())) - len(shallow)
        if worth_truncating(history, len(shallow)) or (empty and history > len(shallow)):
            self._truncations, self._salt = self._truncations + 1, _hash(*draft.dot)
            self._replace(draft, shallow)

    def _replace(self, draft: Draft, snapshot: bytes) -> None:
        content = paths.SNAPSHOT_HEADER.pack(self._truncations, self._salt) + snapshot.removeprefix(_MAGIC)
        draft.drop(self.applied())
        draft.put(self._path + paths.SNAPSHOT, content, ())
        self._base = None  # Do not cache it: the next user loads the snapshot, as every other node does.


def worth_truncating(history: int, content: int) -> bool:
    """Return whether to cut history, given both sizes in bytes."""
    return history > max(content, MIN_HISTORY_BYTES)


def _is_snapshot(entry: Entry) -> bool:
    return entry[0].endswith(paths.SNAPSHOT)


def _export_in(entry: Entry) -> bytes:
    return _MAGIC + entry[3][paths.SNAPSHOT_HEADER.size if _is_snapshot(entry) else 0 :]


def _hash(first: int, second: int) -> int:
    return int.from_bytes(hashlib.blake2b(paths.DOT.pack(first, second), digest_size=8).digest()) >> 1
