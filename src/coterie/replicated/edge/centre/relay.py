"""The centre's handlers for an edge's reads, scans and writes of strong maps."""

from typing import Any

from coterie import StrongMap
from coterie._core.codec.hooks import UNREADABLE
from coterie._core.codec.values import Codec
from coterie._core.maps.binding import binding_of
from coterie._core.maps.deadlines import deadline_of, without_deadline
from coterie._core.ports.store import Entry, Page
from coterie.errors import InvalidArgument, Unsupported

from ..shared.protocol import BATCH_BYTES, Read, Scan, StrongWrite

_PAGE_KEYS = 50


async def _without_expiry(mapping: StrongMap[Any], entry: Entry | None) -> Entry | None:
    """Return an entry without its expiry time, or None if it has expired. An edge's clock may be wrong."""
    entry = await binding_of(mapping).unexpired(entry)
    if entry is None or not deadline_of(entry):
        return entry
    return Entry(entry.key, without_deadline(entry.value), entry.version)


async def read(mapping: StrongMap[Any], request: Read) -> Entry | None:
    """Return the encoded entry of a strong map's key, or None if it is absent or has expired."""
    binding = binding_of(mapping)
    return await _without_expiry(mapping, await binding.store.get(binding.locate(request.key)))


async def scan(mapping: StrongMap[Any], request: Scan) -> Page:
    """Return a page of a strong map. Pages are small, since each stays in memory until the edge reads it."""
    entries = list[Entry]()
    after = request.after
    room = BATCH_BYTES
    binding = binding_of(mapping)
    stored = binding.locate_prefix(request.prefix)
    while True:
        page = await binding.store.scan(stored, after=after, limit=min(request.limit, _PAGE_KEYS))
        for each in page.entries:
            if room <= 0:
                break
            entry = await _without_expiry(mapping, each)
            if entry is not None:
                entries.append(entry)
                room -= len(entry.value)
        if entries or not page.more:
            return Page(tuple(entries), page.revision, page.more or room <= 0)
        after = page.entries[-1].key


async def write(mapping: StrongMap[Any], request: StrongWrite) -> int:
    """Put or delete a key of a strong map, checking the value's type. Return its version, or 0 if deleted."""
    binding = binding_of(mapping)
    key = request.key
    stored = binding.locate(key, "write")
    if request.value is None:
        await mapping.delete(key, expect=request.expect)
        return 0
    if request.expect and deadline_of(await binding.store.get(stored)):
        raise Unsupported(f"an edge node cannot update {key!r}, because it has a time to live")
    entry = Entry(stored, request.value, 0)
    _screen(mapping._codec, mapping._payload_of(entry))
    return await mapping.put(key, mapping._decode(entry), expect=request.expect)


def _screen(codec: Codec[Any], data: bytes) -> None:
    try:
        codec._screen.msgpack(data)
    except UNREADABLE as error:
        raise InvalidArgument(f"the centre rejected a value: {error}") from None
