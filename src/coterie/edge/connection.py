"""`CentreConnection`: the requests of an edge to one centre node."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any, TypeVar

from ..calls.services.registry import ErrorRegistry
from ..errors import CoterieError, Outcome, ProtocolError, Unavailable
from ..state.crdt import EMPTY, Entries, paths
from ..state.merged.patches import Patch
from .copy import Copy
from .protocol import (
    CHANGED,
    MAX_RANGES,
    MAX_REPLY_BYTES,
    MAX_REQUEST_BYTES,
    RETURNED,
    SILENCE_S,
    Changes,
    Compare,
    Exchange,
    Failure,
    Fetch,
    Fetched,
    Invoke,
    Link,
    Range,
    Request,
    Returned,
    Traffic,
    decode,
    encode,
)
from .ranges import EVERYTHING, Digests

__all__ = ["CentreConnection"]

T = TypeVar("T")


class CentreConnection:
    """Sets `changed` when the centre has news, and when the connection breaks. `listen` must be running."""

    def __init__(self, link: Link, traffic: Traffic, changed: asyncio.Event) -> None:
        self._link, self._traffic, self._changed = link, traffic, changed
        self._turn = asyncio.Lock()
        self._answered = asyncio.Event()
        self._answered.set()
        self._reply = b""
        self._broken = ""
        self._calls: dict[int, asyncio.Future[Returned | None]] = {}

    async def listen(self) -> None:
        """Receive messages until the connection breaks."""
        try:
            while True:
                message = await self._link.receive()
                self._traffic.received += len(message)
                if message == CHANGED:
                    self._changed.set()
                elif message.startswith(RETURNED):
                    returned: Returned = decode(message[1:], Returned, MAX_REPLY_BYTES)
                    self._end_call(returned.id, returned)
                else:
                    self._reply = message
                    self._answered.set()
        except CoterieError as error:
            self._broken = error.message
        finally:
            self._break("the edge has disconnected")

    def _break(self, reason: str) -> None:
        self._broken = self._broken or reason
        self._answered.set()
        self._changed.set()
        for id_ in self._calls:
            self._end_call(id_, None)

    def _end_call(self, id_: int, returned: Returned | None) -> None:
        if id_ in self._calls and not self._calls[id_].done():
            self._calls[id_].set_result(returned)

    async def call(self, request: Invoke) -> bytes:
        """Return the result of a call. Raises the wire's `Failure`, and what `ask` does."""
        ended = self._calls[request.id] = asyncio.get_running_loop().create_future()
        try:
            await self.ask(request, bool)
            returned: Returned | None = await ended
        finally:
            del self._calls[request.id]
        if returned is None:
            raise Unavailable(self._broken)
        if returned.failure is not None:
            raise returned.failure.received()
        return returned.body

    async def _wait(self, timeout_s: float) -> None:
        try:
            async with asyncio.timeout(timeout_s):
                await self._answered.wait()
        except TimeoutError:
            self._break(f"the centre did not answer in {timeout_s:g} s")

    async def ask(self, request: Request, tp: type[T]) -> T:
        """Return the centre's answer. Raises its error, or `Unavailable` with the true outcome."""
        message = encode(request, MAX_REQUEST_BYTES)
        async with self._turn:
            await self._wait(SILENCE_S)  # The answer to a cancelled request may still be on its way.
            if self._broken:
                raise Unavailable(self._broken, outcome=Outcome.NOT_APPLIED)
            self._answered.clear()
            self._traffic.sent += len(message)
            reply = await self._round_trip(message)
        answer: Any = tuple[Failure | None, tp | None]  # type: ignore[valid-type]
        result: T
        failure, result = decode(reply, answer, MAX_REPLY_BYTES)
        if failure is not None:
            raise ErrorRegistry().from_failure(failure.received())
        return result

    async def _round_trip(self, message: bytes) -> bytes:
        self._reply = b""
        await self._link.send(message)
        await self._wait(SILENCE_S)
        if not self._reply:
            raise Unavailable(self._broken)
        return self._reply

    async def reconcile(self, copy: Copy) -> None:
        """Make the mirror equal to what the centre node had when it answered the `Hello`."""
        digests, unknown = await Digests.of(copy.mirror()), [EVERYTHING]
        while unknown:
            ranges, unknown, small = unknown[:MAX_RANGES], unknown[MAX_RANGES:], list[Range]()
            compare = Compare(copy.log.name, [(each, digests.fingerprint(each)) for each in ranges])
            for span, differs in zip(ranges, await self.ask(compare, list[bool]), strict=True):
                if differs:
                    unknown += (parts := digests.split(span))
                    small += [] if parts else [span]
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
            await copy.rebase(mirrors | {patch.key: Entries.of(patch.added) for patch in page.keys})
            ranges = [
                (max(low, page.next), high)
                for low, high in ranges
                if page.next and not "" < high <= page.next
            ]

    async def exchange(self, copy: Copy, request: Exchange) -> bool:
        """Upload what `request` holds, and take in the centre's changes. Return what `Copy.rebase` does."""
        changes = await self.ask(request, Changes)
        _check_download(copy, changes.patches)
        if request.patches or changes.patches:
            await copy.save(changes.horizon)
        return await copy.receive(request.patches + changes.patches, changes.numbers)


def _check_download(copy: Copy, patches: Iterable[Patch]) -> None:
    """Keep malformed entries off the disk. They would also break every later sync with a sound centre."""
    prefixes = tuple(copy.scope.prefixes)
    for patch in patches:
        if not patch.key.startswith(prefixes) or len({each[:3] for each in patch.added}) < len(patch.added):
            raise ProtocolError("the centre sent an entry twice, or one that the edge does not subscribe to")
        for path, _, _, content in patch.added:
            paths.check(path, content)
