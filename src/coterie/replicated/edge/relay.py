"""What a centre node does on behalf of an edge: it reads and writes strong maps."""

from __future__ import annotations

from typing import Any

from coterie import StrongMap
from coterie._core.codec.values import UNREADABLE, Codec
from coterie._core.maps.binding import binding_of
from coterie._core.maps.deadlines import deadline_of, without_deadline
from coterie._core.ports.store import Entry, Page
from coterie.errors import InvalidArgument, Unsupported

from .protocol import BATCH_BYTES, Read, Scan, StrongWrite

__all__ = ["read", "scan", "write"]

_PAGE_KEYS = 50


async def _plain(mapping: StrongMap[Any], entry: Entry | None) -> Entry | None:
    """Leave out the time to live, which the edge's clock could not judge."""
    if (entry := await binding_of(mapping).unexpired(entry)) is None or not deadline_of(entry):
        return entry
    return Entry(entry.key, without_deadline(entry.value), entry.version)


async def read(mapping: StrongMap[Any], request: Read) -> Entry | None:
    """Return an entry as it is stored."""
    binding = binding_of(mapping)
    return await _plain(mapping, await binding.store.get(binding.locate(request.key)))


async def scan(mapping: StrongMap[Any], request: Scan) -> Page:
    """Return a small page: it stays in memory until the edge has read it."""
    entries, after, room = list[Entry](), request.after, BATCH_BYTES
    binding = binding_of(mapping)
    stored = binding.locate_prefix(request.prefix)
    while True:
        page = await binding.store.scan(stored, after=after, limit=min(request.limit, _PAGE_KEYS))
        for each in page.entries:
            if room > 0 and (entry := await _plain(mapping, each)):
                entries.append(entry)
                room -= len(entry.value)
        if entries or not page.more:
            return Page(tuple(entries), page.revision, page.more or room <= 0)
        after = page.entries[-1].key


async def write(mapping: StrongMap[Any], request: StrongWrite) -> int:
    """Write through the map's handle, which checks the type."""
    binding, key = binding_of(mapping), request.key
    stored = binding.locate(key, "write")
    if request.value is None:
        await mapping.delete(key, expect=request.expect)
        return 0
    if request.expect and deadline_of(await binding.store.get(stored)):
        raise Unsupported(f"an edge node cannot update {key!r}, because it has a time to live")
    entry = Entry(stored, request.value, 0)
    _screen(mapping.codec, mapping.payload_of(entry))
    return await mapping.put(key, mapping.decode(entry), expect=request.expect)


def _screen(codec: Codec[Any], data: bytes) -> None:
    try:
        codec.screen.msgpack(data)
    except UNREADABLE as error:
        raise InvalidArgument(f"the centre refuses a value: {error}") from None
