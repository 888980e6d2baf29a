"""`PagedTable`: the keys of a replica, in order, with cheap snapshots. No I/O."""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence

import msgspec

from coterie._core.codec.records import record_decoder

from ...crdt import EMPTY, CrdtEntries, pack, unpack
from ...crdt.entries import pack_encoded

type Packed = bytes | CrdtEntries

_PAGE_KEYS = 1024
_CHUNK_BYTES = 64 * 1024
_decode = record_decoder(list[tuple[str, bytes]], "a part of a replica")


class PagedTable:
    """A sorted map, kept as pages of neighbouring keys. Copies share a page until one of them changes it."""

    __slots__ = ("_firsts", "_pages", "_shared")

    def __init__(self) -> None:
        self._firsts = [""]
        self._pages: list[dict[str, Packed]] = [{}]
        self._shared = [False]

    def __len__(self) -> int:
        return sum(map(len, self._pages))

    def get(self, key: str) -> Packed | None:
        """Return the packed entries of `key`, or None."""
        return self._pages[bisect_right(self._firsts, key) - 1].get(key)

    def entries(self, key: str) -> CrdtEntries:
        """Return the entries of `key`, which are empty if it is absent."""
        packed = self.get(key)
        return EMPTY if packed is None else unpack(packed)

    def set(self, key: str, entries: CrdtEntries) -> None:
        """Replace the entries of `key`. Empty entries remove the key."""
        index = bisect_right(self._firsts, key) - 1
        if self._shared[index]:
            self._pages[index] = self._pages[index].copy()
            self._shared[index] = False
        page = self._pages[index]
        if entries:
            page[key] = pack(entries)
        else:
            page.pop(key, None)
        if len(page) > _PAGE_KEYS:
            rows = sorted(page.items())
            half = len(page) // 2
            self._pages[index : index + 1] = dict(rows[:half]), dict(rows[half:])
            self._firsts.insert(index + 1, rows[half][0])
            self._shared.insert(index + 1, False)
        elif index and not page:
            del self._firsts[index], self._pages[index], self._shared[index]

    def extend(self, rows: Sequence[tuple[str, Packed]]) -> None:
        """Add keys that are in order, and come after all others. That is much quicker than one by one."""
        for start in range(0, len(rows), _PAGE_KEYS):
            self._firsts.append(rows[start][0])
            self._pages.append(dict(rows[start : start + _PAGE_KEYS]))
            self._shared.append(False)

    def items(self, prefix: str = "", after: str = "") -> Iterator[tuple[str, Packed]]:
        """Yield the keys above `after` that start with `prefix`, in order. Meanwhile the table may change."""
        start: str | None = prefix
        if after:
            start = max(prefix, after + "\0")
        while start is not None and start.startswith(prefix):
            index = bisect_right(self._firsts, start)
            page = self._pages[index - 1]
            rows = sorted(row for row in page.items() if row[0] >= start and row[0].startswith(prefix))
            start = self._firsts[index] if index < len(self._firsts) else None
            yield from rows

    def copy(self) -> PagedTable:
        """Return a snapshot. It costs time for each page, not for each key."""
        self._shared = [True] * len(self._pages)
        other = PagedTable()
        other._firsts = self._firsts[:]
        other._pages = self._pages[:]
        other._shared = self._shared[:]
        return other


def encode_rows(rows: Iterable[tuple[str, Packed]]) -> Iterator[bytes]:
    """Yield `rows` in chunks of about 64 KiB. A chunk holds whole keys, so a large key makes it larger."""
    chunk: list[tuple[str, bytes]] = []
    size = 0
    for key, packed in rows:
        encoded = packed if isinstance(packed, bytes) else packed.encode()
        chunk.append((key, encoded))
        size += len(key) + len(encoded)
        if size >= _CHUNK_BYTES:
            yield msgspec.msgpack.encode(chunk)
            chunk = []
            size = 0
    if chunk:
        yield msgspec.msgpack.encode(chunk)


def load_rows(table: PagedTable, chunk: bytes) -> None:
    """Append one chunk from `encode_rows` to `table`, without validating its entries again."""
    table.extend([(key, pack_encoded(encoded)) for key, encoded in _decode(chunk)])
