"""`EdgeSession`: a centre node answers one edge. It trusts nothing that the edge sends."""

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Coroutine
from contextlib import ExitStack
from functools import partial
from typing import Any

import msgspec

from coterie import Principal, StrongMap
from coterie._core.effects.outcomes import withheld
from coterie._core.ports.context import CURRENT, Call, Metadata
from coterie._core.ports.wire import Failure, Handlers, Link, Request
from coterie.errors import (
    Conflict,
    CorruptData,
    CoterieError,
    InvalidArgument,
    InvalidConfiguration,
    Overloaded,
    PermissionDenied,
    ProtocolError,
    RemoteError,
    TooLarge,
    Unsupported,
)
from coterie.peers.tcp.links import TcpLinks

from ...crdt import tree
from ...merged.access.local import engine_timeout
from ...merged.block import ReplicationBlock
from ...merged.state.log_state import Uploaded
from ...merged.state.patches import Patch
from ..shared import protocol
from ..shared.deflated import Deflated
from ..shared.protocol import (
    SYNC,
    EdgeHello,
    EdgeWelcome,
    Read,
    Scan,
    StrongWrite,
    SyncReply,
    SyncRequest,
    printable,
)
from . import relay
from .checks import admit, check_kind, check_upload, check_value, served
from .feeds import EdgeFeed
from .quotas import sizes
from .registry import EdgeRecord
from .state import Centre

_log = logging.getLogger("coterie.edge")

_HELLO_S = 15.0
_FRAME_S = 0.0005
"""The CPU time charged to an edge for each frame, and each failed call. A frame has up to 1,024 calls."""
_BYTE_S = 2e-8
"""The CPU time charged to an edge for decoding each received byte."""
_ONLY_MAPS = "this link carries only maps; an edge calls services over HTTP"
_DISCARD = "or undo the change with this_edge().discard()"


class EdgeSession:
    """Serves the requests of one connected edge. `who` is None if the edge has the app's own rights."""

    def __init__(self, centre: Centre, who: Principal | None, link: Link, max_timeout_s: float) -> None:
        self.who: Principal | None = who
        self.record: EdgeRecord = EdgeRecord(
            "", str(who or "app"), centre.runtime.name, [], 0, 0, 0, "", True
        )
        self._limits = centre.settings
        self._max_timeout_s = max_timeout_s
        self._centre = centre
        self._runtime = centre.runtime
        self._link = Deflated(link, protocol.MAX_REQUEST_BYTES, self._count)
        self._throttle = None if who is None else centre.throttles[who.identity]
        self._feeds: dict[str, EdgeFeed] = {}
        self._subscriptions = ExitStack()
        self._changed = asyncio.Event()
        self._request_lock = asyncio.Lock()
        self._is_notified = False
        self._has_begun = False
        self._waiting = 0
        self._refusals: dict[str, str] = {}  # By map.

    async def serve(self) -> None:
        """Answer requests until the edge leaves, falls silent, or breaks the protocol."""
        runtime = self._runtime
        links = TcpLinks(self._runtime.ports.entropy)
        handlers = Handlers(request=self._handle, stream=self._notifications, failure=self._public_failure)
        call = Call(runtime.name, runtime.bindings, None, Metadata().with_principal(self.who))
        with CURRENT.set(call), self._subscriptions:
            async with links.answer(self, handlers) as lost:
                await asyncio.wait([lost], timeout=_HELLO_S)
                if self.record.name:
                    await lost

    async def send(self, message: bytes) -> None:
        """Send a message. This session is the `Link` that the wire uses."""
        await self._metered(self._link.send(message))

    async def receive(self) -> bytes:
        """Return the edge's next message, after a delay if its principal has used up its CPU budget."""
        if self._throttle is None:
            return await self._link.receive()
        while pause_s := self._throttle.pause_s:  # noqa: ASYNC110
            await asyncio.sleep(pause_s + 0.001)
        message = await self._metered(self._link.receive())
        self._throttle.charge(_FRAME_S + len(message) * _BYTE_S)
        return message

    def remember(self) -> None:
        """Queue the edge's status record to be saved, if the handshake has completed."""
        if self.record.name:
            self._centre.remember(self.record, self.who, self._limits.max_edge_writers)

    def _metered[T](self, work: Coroutine[Any, Any, T]) -> Awaitable[T]:
        return work if self._throttle is None else self._throttle.metered(work)

    def _count(self, sent: int, received: int) -> None:
        self._centre.traffic.add(sent, received)
        self.record.bytes_received += sent
        self.record.bytes_sent += received
        if received:
            self.record.seen_at = self._runtime.ports.clock.time()

    def _public_failure(self, error: BaseException) -> Failure:
        """Convert an error for sending to the edge, without tracebacks or messages that may hold secrets."""
        if self._throttle is not None:
            self._throttle.charge(_FRAME_S)
        failure = self._runtime.app._errors.to_failure(error)
        if failure.code == RemoteError.code:
            return Failure(failure.code, "an internal error of the centre; its log has the details")
        instead = withheld(error)
        if instead:
            failure.message = instead
            failure.hint = ""
        failure.traceback = ""
        return failure

    async def _notifications(self, request: Request) -> AsyncGenerator[bytes]:
        """Yield a notification when the centre has changes for the edge, at most once between two syncs."""
        if request.target != SYNC or request.body or request.metadata:
            raise Unsupported(_ONLY_MAPS)
        while await self._changed.wait():
            async with self._request_lock:
                self._changed.clear()
                is_due = not self._is_notified and any(feed.behind for feed in self._feeds.values())
                self._is_notified |= is_due
            if is_due:
                yield b""

    async def _handle(self, request: Request) -> bytes:
        if request.target != SYNC or request.metadata:
            raise Unsupported(_ONLY_MAPS)
        return await self._metered(self._sync(request.body))

    async def _sync(self, body: bytes) -> bytes:
        if self._waiting > 1:  # Allow for one cancelled request that has not ended yet.
            raise Overloaded("the edge sent a sync request before its previous request had finished")
        self._waiting += 1
        request = None
        try:
            async with asyncio.timeout(2 * protocol.SILENCE_S), self._request_lock:
                request = protocol.decode(body, protocol.Request)
                return msgspec.msgpack.encode(await self._answer(request))
        except (PermissionDenied, InvalidArgument) as error:
            if isinstance(request, SyncRequest) and request.map in self._feeds:
                self.record.problem = self._refusals[request.map] = printable(error.message, 300)
            raise
        except Exception as error:
            if not isinstance(error, CoterieError):
                _log.exception("a request of the edge %r failed", self.record.name)
            raise
        finally:
            self._waiting -= 1

    def _check_hello(self, *, is_hello: bool) -> None:
        is_repeated = is_hello and self._has_begun
        is_premature = not is_hello and not self.record.name
        if is_repeated or is_premature:
            raise ProtocolError("an edge must send hello first, and only once")
        self._has_begun = True

    async def _answer(self, request: protocol.Request) -> object:
        self._check_hello(is_hello=isinstance(request, EdgeHello))
        match request:
            case EdgeHello():
                return self._handshake(request)
            case protocol.Compare():
                return await served(self._feeds, request.map).compare(request)
            case protocol.Fetch():
                return await served(self._feeds, request.map).fetch(request)
            case SyncRequest():
                return await self._exchange(served(self._feeds, request.map), request)
            case protocol.Resume():  # This is a subclass of `Park`, so it comes first.
                return await self._centre.registry.swap_token(request.writer, self.who, request.token, b"")
            case protocol.Park():
                return await self._centre.registry.swap_token(request.writer, self.who, b"", request.token)
            case Read():
                return await relay.read(self._strong("read", request.map), request)
            case Scan():
                return await relay.scan(self._strong("read", request.map), request)
            case StrongWrite():
                return await relay.write(self._strong("write", request.map), request)
        return True

    def _strong(self, action: str, name: str) -> StrongMap[Any]:
        mapping = served(self._centre.strong, name)
        admit(self._runtime, action, name)
        return mapping

    def _handshake(self, hello: EdgeHello) -> EdgeWelcome:
        centre = self._centre
        runtime = self._runtime
        numbers = {}
        if hello.app != runtime.app.name:
            raise InvalidConfiguration(f"the centre runs the app {runtime.app.name!r}, not {hello.app!r}")
        for name, wanted in hello.maps.items():
            mapping = served(centre.merged, name)
            admit(runtime, "read", name)
            for prefix in wanted.prefixes:
                runtime.operations.authorize("read", name, "", partial(dict, prefix=prefix))
            check_kind(name, mapping._kind.description, wanted.kind)
            feeds = centre.feeds(name)
            generation, count = feeds.horizon()
            edge_generation, edge_count = wanted.horizon
            is_behind = edge_count > count if edge_generation == generation else feeds.follower.is_cut_off
            if edge_generation and is_behind:
                raise Conflict(
                    f"{runtime.name} lacks changes of {name!r} that the edge has seen on another node"
                )
            feed = self._feeds[name] = EdgeFeed(feeds, wanted.prefixes, self._changed.set)
            feeds.add(feed)
            self._subscriptions.callback(feeds.remove, feed)
            numbers[name] = list(feed.numbers(wanted.follow).values())
            self.record.sync += [
                f"{name}={printable(each, 80)}" if each else name for each in feed.prefixes[:8]
            ]
        self.record.name = printable(hello.name, 64)
        self.remember()
        horizons = {name: centre.feeds(name).horizon() for name in hello.maps}
        if not hello.maps:
            return EdgeWelcome(
                runtime.name, numbers, horizons, round(runtime.ports.clock.time()), 0, self._max_timeout_s
            )
        clock = runtime.block(ReplicationBlock).messenger.clock
        return EdgeWelcome(
            runtime.name, numbers, horizons, round(clock.now()), round(clock.doubt_s), self._max_timeout_s
        )

    async def _exchange(self, feed: EdgeFeed, request: SyncRequest) -> SyncReply:
        if request.fresh:
            async with engine_timeout(feed.follower, has_written=False):
                await feed.follower.read_to_end()
        if request.spans or request.patches:
            admit(self._runtime, "write", request.map)
            check_upload(request.patches, request.spans, feed.prefixes, feed.log.seen)
            patches = []
            for count, patch in enumerate(request.patches, 1):
                patches.append(self._checked(feed, patch))
                if count % 200 == 0:
                    await asyncio.sleep(0)
            for writer in request.spans:
                await self._centre.registry.claim(writer, self.who, self._limits.max_edge_writers)
            await self._check_quota(feed, patches)
            async with engine_timeout(feed.follower, has_written=True):
                await feed.follower.read(0)
                await feed.follower.append(Uploaded(feed.log.generation, patches, request.spans))
            if any(feed.log.seen.get(each, 0) != last for each, (_, last) in request.spans.items()):
                raise Conflict("part of the upload was already received by another node")
            self._refusals.pop(request.map, None)
            self.record.problem = max(self._refusals.values(), default="")
        self._is_notified = False
        self._changed.set()  # Other maps may have changed since the last notification.
        return feed.changes(request.patches, request.follow)

    def _checked(self, feed: EdgeFeed, patch: Patch) -> Patch:
        """Authorize and validate an uploaded patch, and return it in the form that the Log stores."""
        mapping = self._centre.merged[feed.name]
        stored = feed.base + patch.key
        hint = f"the key is {patch.key!r}; fix the cause, {_DISCARD}"
        try:
            self._runtime.operations.authorize("write", mapping.name, patch.key)
            check_value(mapping._kind, patch.key, patch, feed.log.get(stored))
        except PermissionDenied as error:
            raise PermissionDenied(error.message, hint=hint) from None
        except CorruptData as error:
            # The reason may quote the value, so it goes into the hint, which observers do not see.
            message = f"the centre rejected a value of {mapping.name!r}"
            raise InvalidArgument(message, hint=f"{error.message}; {hint}") from None
        # Remove only entries that the Log has. A node that has yet to deliver the entry would diverge.
        return Patch(stored, patch.added, [each for each in patch.removed if feed.log.seen.covers(each[1:])])

    async def _check_quota(self, feed: EdgeFeed, patches: list[Patch]) -> None:
        """Raise `TooLarge` if an upload exceeds the storage quota. Removals and replacements still pass."""
        centre = self._centre
        who = self.who
        limit = self._limits.max_edge_bytes
        if who is not None:
            stored = await centre.stored_bytes(who)
            growth = 0
            for patch in patches:
                removed = set(patch.removed)
                root = feed.log.get(patch.key).root
                found = {tree.first(root, each) for each in removed}
                freed = sizes(patch.key, (each for each in found if each and each[:3] in removed))
                growth += sizes(patch.key, patch.added).total()
                growth -= sum(
                    size for each, size in freed.items() if centre.registry.owner(each) == who.identity
                )
            # Replacing the same entries on several nodes at once does add data, so that has a limit too.
            allowed = limit if growth > 0 else 2 * limit
            if stored + growth > allowed and any(patch.added for patch in patches):
                raise TooLarge(
                    f"{who} has used up its quota of {limit:,} bytes in the centre",
                    hint=f"delete old keys in the centre, raise [edges] max_edge_bytes, {_DISCARD}",
                )
