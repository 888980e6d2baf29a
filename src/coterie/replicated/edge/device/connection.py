"""`CentreConnection`: the requests of an edge to one centre node."""

import asyncio
from collections.abc import AsyncGenerator, Iterable
from contextlib import asynccontextmanager, suppress
from typing import TypeForm

import msgspec

from coterie._core.concurrency.background import cancel_and_wait
from coterie._core.effects.error_registry import ErrorRegistry
from coterie._core.ports.wire import Channel, Failure
from coterie.errors import CoterieError, DeadlineExceeded, ProtocolError, TooLarge, Unavailable
from coterie.peers.tcp.links import TcpLinks

from ...crdt import EMPTY, CrdtEntries, paths
from ...merged.state.patches import Patch
from ..settings import EdgeSettings
from ..shared.deflated import Deflated
from ..shared.protocol import (
    MAX_BODY_BYTES,
    MAX_RANGES,
    MAX_REPLY_BYTES,
    SILENCE_S,
    SYNC,
    Compare,
    Fetch,
    Fetched,
    Range,
    Request,
    SyncReply,
    SyncRequest,
    Traffic,
    decode,
)
from ..shared.ranges import EVERYTHING, Digests
from .copy import Copy
lazy from .websocket import dial


@asynccontextmanager
async def connect(
    links: TcpLinks, settings: EdgeSettings, url: str, traffic: Traffic, changed: asyncio.Event
) -> AsyncGenerator[CentreConnection]:
    """Connect to a centre node. `changed` is set when the node has changes, or the connection breaks."""

    async def listen() -> None:
        with suppress(CoterieError, Failure):
            async for _ in channel.stream(SYNC, b"", timeout_s=None):
                changed.set()
        changed.set()

    async with (
        dial(settings, url) as link,
        links.call(Deflated(link, MAX_REPLY_BYTES, traffic.add)) as channel,
    ):
        listening = asyncio.create_task(listen())
        try:
            yield CentreConnection(channel, url)
        finally:
            await cancel_and_wait([listening])


class CentreConnection:
    """An edge's connection to one centre node. Requests raise `Unavailable` once it is broken."""

    def __init__(self, channel: Channel, url: str) -> None:
        self.url: str = url
        self.max_timeout_s: float = SILENCE_S
        """The longest call timeout that the centre's gateway accepts, as announced in the handshake."""
        self._channel = channel
        self._request_lock = asyncio.Lock()

    async def ask[T](self, request: Request, tp: TypeForm[T]) -> T:
        """Send a request to the centre, and return the reply or raise the centre's error."""
        body = msgspec.msgpack.encode(request)
        if len(body) > MAX_BODY_BYTES:
            raise TooLarge(
                f"a request to the centre has {len(body):,} bytes; the limit is {MAX_BODY_BYTES:,}"
            )
        try:
            async with self._request_lock:
                answer: T = decode(await self._channel.request(SYNC, body, timeout_s=SILENCE_S), tp)
        except Failure as failure:
            raise ErrorRegistry().from_failure(failure) from None
        except DeadlineExceeded as error:
            raise Unavailable(
                f"the centre did not respond within {SILENCE_S:g} s", outcome=error.outcome
            ) from None
        return answer

    async def reconcile(self, copy: Copy) -> None:
        """Bring the edge's mirror of the centre up to date as of the handshake, by comparing range hashes."""
        digests = await Digests.of(copy.mirror())
        unknown = [EVERYTHING]
        while unknown:
            ranges = unknown[:MAX_RANGES]
            unknown = unknown[MAX_RANGES:]
            small = list[Range]()
            compare = Compare(copy.log.name, [(each, digests.fingerprint(each)) for each in ranges])
            for span, differs in zip(ranges, await self.ask(compare, list[bool]), strict=True):
                if not differs:
                    continue
                parts = digests.split(span)
                if parts:
                    unknown += parts
                else:
                    small.append(span)
            await self._fetch(copy, digests, sorted(small))
        await copy.receive((), {})

    async def _fetch(self, copy: Copy, digests: Digests, ranges: list[Range]) -> None:
        """Download the keys that differ. Each page is stored at once, so it is never downloaded again."""
        while ranges:
            keys = [key for span in ranges for key in digests.keys(span)]
            page = await self.ask(
                Fetch(copy.log.name, ranges, [digests.by_key[key] for key in keys]), Fetched
            )
            _check_download(copy, page.keys)
            mirrors = {
                keys[index]: EMPTY for index in page.outdated if not page.next or keys[index] < page.next
            }
            await copy.rebase(mirrors | {patch.key: CrdtEntries.of(patch.added) for patch in page.keys})
            if not page.next:
                return
            ranges = [(max(low, page.next), high) for low, high in ranges if not high or high > page.next]

    async def exchange(self, copy: Copy, request: SyncRequest) -> bool:
        """Upload `request`, and apply the centre's changes. Return whether they left more to upload."""
        changes = await self.ask(request, SyncReply)
        _check_download(copy, changes.patches)
        if request.patches or changes.patches:
            await copy.save(changes.horizon)
        return await copy.receive(request.patches + changes.patches, changes.numbers)


def _check_download(copy: Copy, patches: Iterable[Patch]) -> None:
    """Raise if downloaded patches are malformed. Once on disk, they would break every later sync."""
    prefixes = tuple(copy.scope.prefixes)
    for patch in patches:
        if not patch.key.startswith(prefixes) or len({each[:3] for each in patch.added}) < len(patch.added):
            raise ProtocolError("the centre sent an entry twice, or one that the edge does not subscribe to")
        for path, _, _, content in patch.added:
            paths.check(path, content)
