"""`Session`: a centre node answers one edge. It trusts nothing that the edge sends."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from ..background import cancel_and_wait
from ..context import CURRENT, Call, Metadata, Principal
from ..crdt import Entries, Kind, paths
from ..errors import (
    Conflict,
    CorruptData,
    CoterieError,
    InvalidArgument,
    InvalidConfiguration,
    PermissionDenied,
    ProtocolError,
    Unsupported,
)
from ..ports.store import Entry, Page
from ..replication.maps import MAX_KEY_BYTES
from ..replication.uploads import Patch, Upload
from ..runtime.rules import Action
from ..security.permission_block import describe
from ..security.permissions import Permissions
from ..state import StrongMap
from ..state.deadlines import deadline_of
from . import protocol
from .feeds import Feed
from .protocol import Changes, Exchange, Failure, Hello, Link, Read, Scan, Welcome, Write
from .registry import EdgeRecord

if TYPE_CHECKING:
    from .centre import CentreBlock

__all__ = ["Session"]

T = TypeVar("T")

MAX_VALUE_BYTES = 8 * 1024 * 1024
"""A key must fit into one message between centre nodes."""
_HELLO_S = 15.0
_PAGE_KEYS = 50
"""Of a strong map. A value has at most 1 MiB, so a page fits into a reply."""


class Session:
    """`who` is None for an edge that has the rights of the app itself."""

    def __init__(self, centre: CentreBlock, who: Principal | None) -> None:
        self.who: Principal | None = who
        self.record: EdgeRecord = EdgeRecord("", describe(who), centre.runtime.name, [], 0, 0, 0, "", True)
        self._centre, self._runtime = centre, centre.runtime
        self._feeds: dict[str, Feed] = {}
        self._subscriptions = ExitStack()
        self._changed, self._turn = asyncio.Event(), asyncio.Lock()
        self._nudged = False

    async def serve(self, link: Link) -> None:
        """Answer requests until the edge leaves, falls silent, or breaks the protocol."""
        token = CURRENT.set(
            Call(self._runtime.name, self._runtime.bindings, None, Metadata(principal=self.who))
        )
        nudging = asyncio.create_task(self._keep_nudging(link))
        try:
            with self._subscriptions, suppress(TimeoutError, CoterieError):
                while True:
                    async with asyncio.timeout(2 * protocol.SILENCE_S if self.record.name else _HELLO_S):
                        message = await link.receive()
                        async with self._turn:
                            await self._respond(link, message)
        finally:
            CURRENT.reset(token)
            await cancel_and_wait([nudging])

    async def _keep_nudging(self, link: Link) -> None:
        while await self._changed.wait():
            async with self._turn:
                self._changed.clear()
                if not self._nudged and any(feed.behind for feed in self._feeds.values()):
                    self._nudged = True
                    await link.send(protocol.CHANGED)

    async def _respond(self, link: Link, message: bytes) -> None:
        record, request, failure, result = self.record, None, None, None
        record.seen_at = self._runtime.ports.clock.time()
        try:
            request = protocol.decode(message, protocol.Request, protocol.MAX_REQUEST_BYTES)
            result = await self._answer(request)
        except CoterieError as error:
            failure = Failure(error.code, error.message, error.hint, error.outcome)
            if not isinstance(request, Read | Scan | Write):
                record.problem = ascii(error.message[:300])[
                    1:-1
                ]  # It may quote the edge, and goes to terminals.
        reply = protocol.encode((failure, result))
        record.bytes_sent += len(message)
        record.bytes_received += len(reply)
        self._centre.traffic.received += len(message)
        self._centre.traffic.sent += len(reply)
        await link.send(reply)
        if failure and (request is None or not record.name or failure.code == ProtocolError.code):
            raise failure.error()

    async def _answer(self, request: protocol.Request) -> object:
        if isinstance(request, Hello) == bool(self.record.name):
            raise ProtocolError("an edge must say hello first, and only once")
        match request:
            case Hello():
                return self._greet(request)
            case protocol.Compare():
                return await _served(self._feeds, request.map).compare(request)
            case protocol.Fetch():
                return await _served(self._feeds, request.map).fetch(request)
            case Exchange():
                return await self._exchange(_served(self._feeds, request.map), request)
            case protocol.Park():
                tokens = (
                    (request.token, b"") if isinstance(request, protocol.Resume) else (b"", request.token)
                )
                return await self._centre.registry.swap_token(request.writer, self.who, *tokens)
            case Read() | Scan():
                return await self._read(_served(self._centre.strong, request.map), request)
            case Write():
                return await self._write(_served(self._centre.strong, request.map), request)
            case _:
                return True

    def _admit(self, action: Action, name: str) -> None:
        """Raise `PermissionDenied` unless a rule opens the map. For the app's own code, no rule means yes."""
        if self.who is not None:
            self._runtime.bindings[Permissions].check(self.who, action, name)

    def _greet(self, hello: Hello) -> Welcome:
        centre, runtime, numbers = self._centre, self._runtime, {}
        if hello.app != runtime.app.name:
            raise InvalidConfiguration(f"the centre runs the app {runtime.app.name!r}, not {hello.app!r}")
        for name, wanted in hello.maps.items():
            ours = _served(centre.merged, name).kind.description
            self._admit("read", name)
            for prefix in wanted.prefixes:
                runtime.operations.authorize("read", name, "", partial(dict, prefix=prefix))
            _check_kind(name, ours, wanted.kind)
            feeds = centre.feeds(name)
            if not feeds.log.seen.dominates(wanted.horizon):
                raise Conflict(
                    f"{runtime.name} lacks changes of {name!r} that the edge has seen on another node"
                )
            feed = self._feeds[name] = Feed(feeds, wanted.prefixes, self._changed.set)
            feeds.add(feed)
            self._subscriptions.callback(feeds.remove, feed)
            numbers[name] = list(feed.numbers(wanted.follow).values())
            self.record.sync += [
                f"{name}={repr(each[:80])[1:-1]}" if each else name for each in feed.prefixes[:8]
            ]
        self.record.name = hello.name
        centre.remember(self)
        return Welcome(runtime.name, numbers, {name: centre.feeds(name).horizon() for name in hello.maps})

    async def _exchange(self, feed: Feed, request: Exchange) -> Changes:
        if request.spans or request.patches:
            self._admit("write", request.map)
            upload = self._checked(feed, request)
            for writer in request.spans:
                await self._centre.registry.claim(writer, self.who)
            await feed.log.upload(upload)
            self.record.problem = ""
        self._nudged = False
        self._changed.set()  # Other maps may have changed since the last nudge.
        return feed.changes(request.patches, request.follow)

    def _checked(self, feed: Feed, request: Exchange) -> Upload:
        """Return the change to make, or raise if the edge may not make it."""
        upload = Upload([], request.spans, [feed.base + prefix for prefix in feed.prefixes])
        for writer, (after, last) in request.spans.items():
            if after > feed.log.seen.get(writer, 0) or last <= after:
                raise ProtocolError("an upload leaves a gap in the numbers of its writer")
        if len({patch.key for patch in request.patches}) < len(request.patches):
            raise ProtocolError("an upload names a key twice")
        for patch in request.patches:
            key, stored = patch.key, feed.base + patch.key
            if not key.startswith(feed.prefixes) or not 0 < len(key.encode()) <= MAX_KEY_BYTES:
                raise ProtocolError("an upload has a key that the edge does not subscribe to")
            if len({entry[:3] for entry in patch.added if upload.includes(entry)}) < len(patch.added):
                raise ProtocolError("an upload has an entry that the edge has not written")
            hint = f"the key is {key!r}; fix the cause, or undo the change with this_edge().discard()"
            try:
                self._runtime.operations.authorize("write", request.map, key)
                _check_value(self._centre.merged[request.map].kind, patch, feed.log.get(stored))
            except PermissionDenied as error:
                raise PermissionDenied(error.message, hint=hint) from None
            except CorruptData as error:
                raise InvalidArgument(f"the centre refuses a value: {error.message}", hint=hint) from None
            # Removing an entry that this node has not seen would take effect only on the nodes that have.
            removed = [each for each in patch.removed if feed.log.seen.covers(each[1:])]
            upload.patches.append(Patch(stored, patch.added, removed))
        return upload

    async def _read(self, mapping: StrongMap[Any], request: Read | Scan) -> Entry | Page | None:
        async def plain(entry: Entry | None) -> Entry | None:
            """Leave out the time to live, which the edge's clock could not judge."""
            if (entry := await mapping.unexpired(entry)) is None or not deadline_of(entry):
                return entry
            return Entry(entry.key, mapping.sealed(entry.key, mapping.opened(entry)), entry.version)

        self._admit("read", mapping.name)
        if isinstance(request, Read):
            binding, stored = mapping.locate(request.key)
            return await plain(await binding.store.get(stored))
        (binding, _), after = mapping.locate_prefix(request.prefix), request.after
        while True:
            limit = min(request.limit, _PAGE_KEYS)
            page = await binding.store.scan(binding.prefix + request.prefix, after=after, limit=limit)
            entries = [entry for each in page.entries if (entry := await plain(each))]
            if entries or not page.more:
                return Page(tuple(entries), page.revision, page.more)
            after = page.entries[-1].key

    async def _write(self, mapping: StrongMap[Any], request: Write) -> int:
        """Write through the map's handle, which checks the type and keeps the indexes."""
        self._admit("write", mapping.name)
        binding, stored = mapping.locate(request.key, "write")
        if request.value is None:
            await mapping.delete(request.key, expect=request.expect)
            return 0
        if request.expect and deadline_of(await binding.store.get(stored)):
            raise Unsupported(f"an edge node cannot update {request.key!r}, because it has a time to live")
        return await mapping.put(
            request.key, mapping.decode(Entry(stored, request.value, 0)), expect=request.expect
        )


def _served(maps: Mapping[str, T], name: str) -> T:
    if name not in maps:
        hint = "add it to --edge-maps there, and declare it with the same consistency on both sides"
        raise PermissionDenied(f"the centre does not serve the map {name!r} to edges", hint=hint)
    return maps[name]


def _check_value(kind: Kind[Any], patch: Patch, before: Entries) -> None:
    """Raise `CorruptData` unless the centre can handle what a patch adds. Unknown fields pass."""
    if any(paths.head(entry[0]).endswith((paths.TEXT, paths.SEQUENCE)) for entry in patch.added):
        raise CorruptData("it holds Text or a Sequence")
    if patch.added and len(patch.applied_to(before).encode()) > MAX_VALUE_BYTES:
        raise CorruptData(f"it has more than {MAX_VALUE_BYTES:,} bytes")
    kind.check(Entries.of(patch.added))


def _check_kind(name: str, ours: Mapping[str, str], theirs: Mapping[str, str]) -> None:
    for field in ours.keys() & theirs.keys():
        if ours[field].partition("[")[0] != theirs[field].partition("[")[0]:
            where = f"{name}.{field}".rstrip(".")
            raise InvalidConfiguration(
                f"{where} is {ours[field]} in the centre, but {theirs[field]:.80} on the edge",
                hint="run a version of the program that declares the same type",
            )
