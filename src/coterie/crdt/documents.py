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
from collections.abc import Sized

from loro import ExportMode, LoroDoc

from ..errors import TooLarge
from . import paths
from .entries import Draft, Entry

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

    def __init__(self, base: Entry | None) -> None:
        self.loro: LoroDoc = LoroDoc()  # type: ignore[no-untyped-call]
        self.stranded: list[Entry] = []
        """Entries that loro cannot apply: they are damaged, or depend on history that was cut."""
        self._base = base
        self._base_size = len(base[3]) if base else 0
        self._entries: tuple[Entry, ...] = ()
        self._size = 0
        self._truncations, self._salt = paths.SNAPSHOT_HEADER.unpack_from(base[3]) if base else (0, 0)
        self._before = self.loro.oplog_vv
        self._container: Sized = ()
        self._length = 0

    @staticmethod
    def load(updates: tuple[Entry, ...], snapshots: tuple[Entry, ...]) -> Document:
        """Return the document of some entries. The result does not depend on what is cached."""
        ordered = sorted(snapshots, key=lambda entry: entry[3], reverse=True)
        base, entries = ordered[0] if ordered else None, updates + snapshots
        document = _cache.pop(base, None) if base else None
        if document is None or not document._catch_up(entries):
            document = Document(base)
            applied = [document._import([entry]) for entry in ordered]
            if not (document._import(list(updates)) and all(applied)):
                document = Document(base)
                document._salvage([*ordered, *updates])
            document._size = sum(len(entry[3]) for entry in entries if entry not in document.stranded)
        document._entries = entries
        return document

    def release(self) -> None:
        """Let the next `load` reuse the document."""
        if self._base is not None:
            _cache[self._base] = self
            if len(_cache) > _MAX_CACHED:
                _cache.popitem(last=False)

    def _catch_up(self, entries: tuple[Entry, ...]) -> bool:
        if entries == self._entries:
            return True
        new = sorted(set(entries).difference(self._entries))
        if self.stranded or len(self._entries) + len(new) != len(entries) or any(map(_is_snapshot, new)):
            return False
        self._size += sum(len(entry[3]) for entry in new)
        return self._import(new)

    def _import(self, entries: list[Entry]) -> bool:
        """Return whether loro applied all of `entries`."""
        try:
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
        other = Document(None)
        other._salvage(self.stranded)
        other._entries = tuple(entry for entry in self.stranded if entry not in other.stranded)
        ours, theirs = (each.loro.oplog_vv.to_spans().inner().keys() for each in (self, other))
        return other if theirs and ours.isdisjoint(theirs) else None

    def begin(self, draft: Draft, container: Sized) -> None:
        """Prepare for edits of `container` by the writer of `draft`."""
        if self._base is None:
            self._salt = _hash(*draft.dot)
        self.loro.peer_id = _hash(draft.dot[0], self._salt)
        self._before, self._container, self._length = self.loro.oplog_vv, container, len(container)

    def save(self, draft: Draft, path: bytes) -> None:
        """Put the edits since `begin` into `draft`, and release the document."""
        self.loro.commit()
        if not self._before.includes_vv(self.loro.oplog_vv):
            update = self.loro.export(ExportMode.Updates(self._before)).removeprefix(_MAGIC)
            self._size += len(update)
            # An edit of an empty document must not depend on entries, which `truncate` may be removing.
            due = not self._length or self._size > 2 * self._base_size + MIN_UPDATE_BYTES
            snapshot = self.loro.export(ExportMode.Snapshot()) if due else b""
            if len(snapshot) > MAX_BYTES and len(self._container) >= self._length:
                raise TooLarge(
                    f"a document may take {MAX_BYTES:,} bytes with its history, not {len(snapshot):,}",
                    hint="split it over several keys; history is only cut while all replicas are reachable",
                )
            if 0 < len(snapshot) <= MAX_BYTES:
                self._replace(draft, path, snapshot)
            else:
                draft.put(path, update, ())
            self._entries = draft.entries.under(path)
        self.release()

    def truncate(self, draft: Draft, path: bytes, *, empty: bool) -> None:
        """Drop the history if that is worthwhile. All entries must be stable."""
        if empty and not self._truncations:
            draft.drop(self._entries)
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
            self._replace(draft, path, shallow)

    def _replace(self, draft: Draft, path: bytes, snapshot: bytes) -> None:
        content = paths.SNAPSHOT_HEADER.pack(self._truncations, self._salt) + snapshot.removeprefix(_MAGIC)
        draft.drop(entry for entry in self._entries if entry not in self.stranded)
        draft.put(path + paths.SNAPSHOT, content, ())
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
