"""What a centre node does on behalf of an edge: it uses strong maps, and calls services and actors."""

from __future__ import annotations

from typing import Any

from coterie.services.resilience.keys import check_key
from coterie.services import ServiceBlock
from coterie.errors import InvalidArgument, Unsupported
from coterie._core.kernel import Runtime
from coterie._core.kernel.telemetry.tracing import carrier_in, resumed_span
from coterie._core.ports.codec import UNREADABLE, Codec
from coterie._core.ports.context import Metadata, current
from coterie._core.ports.store import Entry, Page
from coterie._core.ports.wire import Request
from coterie._core.state.strong import StrongMap
from coterie._core.state.strong.binding import binding_of
from coterie._core.state.strong.deadlines import deadline_of, without_deadline
from .checks import admit
from .protocol import BATCH_BYTES, Read, Scan, Write

__all__ = ["invoke", "read", "scan", "write"]

_PAGE_KEYS = 50


async def _plain(mapping: StrongMap[Any], entry: Entry | None) -> Entry | None:
    """Leave out the time to live, which the edge's clock could not judge."""
    if (entry := await binding_of(mapping).unexpired(entry)) is None or not deadline_of(entry):
        return entry
    return Entry(entry.key, without_deadline(entry.value), entry.version)


async def read(mapping: StrongMap[Any], request: Read) -> Entry | None:
    """Return an entry as it is stored."""
    admit("read", mapping.name)
    binding = binding_of(mapping)
    return await _plain(mapping, await binding.store.get(binding.locate(request.key)))


async def scan(mapping: StrongMap[Any], request: Scan) -> Page:
    """Return a small page: it stays in memory until the edge has read it."""
    admit("read", mapping.name)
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


async def write(mapping: StrongMap[Any], request: Write) -> int:
    """Write through the map's handle, which checks the type."""
    admit("write", mapping.name)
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


async def invoke(runtime: Runtime, request: Request, timeout_s: float) -> bytes:
    """Call a method as the gateway does for an HTTP client, and return its encoded result."""
    target = request.target.partition("(")[0][:200]
    admit("call", target)
    dispatcher, sessions = runtime.block(ServiceBlock).dispatcher, runtime.sessions
    assert dispatcher is not None  # noqa: S101 - the node is running
    if (known := dispatcher.method(target)) is not None:
        _screen(known.arguments_json, request.body)
    hosted, values = dispatcher.accept(request.target, request.body)
    method = hosted.spec
    arguments = {each.name: value for each, value in zip(method.parameters, values, strict=True)}
    sent = request.metadata or Metadata()  # The edge may claim anything in it.
    span = resumed_span(carrier_in((sent.trace or {}).items()), method.target, "server", {})
    key = sent.idempotency_key and check_key(sent.idempotency_key)
    metadata = Metadata(span.carrier, key, principal=current().principal)
    with span:
        result = await dispatcher.invoke(
            method,
            method.arguments_json.type(**arguments),
            timeout_s=timeout_s,
            metadata=metadata,
            session=sessions.start() if sessions else None,
        )
    return method.result.encode(result)
