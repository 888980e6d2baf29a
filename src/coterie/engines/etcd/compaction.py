"""Compacts etcd's history before it fills the servers' storage quota.

etcd keeps every version of every key until somebody compacts its history, and takes no write at all once its
database has reached a quota, by default 2 GB. A compaction affects all keys, and other programs may need
their history. So the engine compacts only an etcd in which all keys are Coterie's, unless its URL says more.

Each prefix has a *marker*, a key that tells the engines of other prefixes whose keys these are. It is written
again after each compaction. So while its revision can be read, nobody else has compacted since.
"""

import asyncio
import logging
from collections import deque
from contextlib import suppress
from typing import NamedTuple

from coterie.errors import CoterieError, PermissionDenied

from .client import EtcdClient
from .messages import TXN, CompactionRequest, KeyValue, RangeRequest, TxnRequest, put_op
from .refusals import Compacted

_log = logging.getLogger("coterie.etcd")

_MARKER = b"/coterie-allows-compaction"
"""The end of a marker's key. It sorts before the other keys of its prefix."""
_UNBOUNDED = b"\0"
"""The first of all keys. As the end of a range, it means that the range has none."""


class KeptHistory(NamedTuple):
    """Says that nobody compacts. `foreign_key` is why this client does not, or "" if it lacks the rights."""

    foreign_key: str = ""


def _ranges_of(prefix: bytes) -> list[tuple[bytes, bytes]]:
    """Return the sorted ranges of an engine's keys: its marker, its fences and its entries."""
    marker = prefix + _MARKER
    return [(marker, marker + b"\0"), (prefix + b"/f/", prefix + b"/f0"), (prefix + b"/k/", prefix + b"/k0")]


class Compactor:
    """Once a minute, deletes the history that is more than five minutes old, if it may.

    Every client runs a compactor. Compacting a revision that is already compacted does no harm.
    """

    every_s: float = 60.0
    keep: int = 5

    def __init__(self, client: EtcdClient) -> None:
        self.compacted: int = 0
        """The last revision whose history this client has deleted."""
        self._client = client
        self._prefix = client.config.prefix.encode()
        self._marker = self._prefix + _MARKER
        client.background.run("the compaction of etcd", self._run)

    async def _run(self) -> None:
        revisions: deque[int] = deque()
        while True:
            await asyncio.sleep(self.every_s)
            await self.mark_if_missing()
            try:
                revisions.append(await self._revision())
                if len(revisions) > self.keep:
                    await self._compact_if_allowed(revisions.popleft())
            except Compacted:
                pass
            except CoterieError as error:
                _log.debug("the history of etcd cannot be compacted: %s", error)

    async def mark_if_missing(self) -> None:
        """Write the prefix's marker, unless it exists. A full etcd, or a missing right, is no error."""
        try:
            if await self._first_key(self._marker) is None:
                await self._mark()
        except CoterieError as error:
            _log.debug("the marker that allows the compaction of etcd cannot be written: %s", error)

    async def kept_history(self) -> KeptHistory | None:
        """Return why the history grows for ever, or None if this client or somebody else compacts it."""
        marker = None
        with suppress(PermissionDenied):
            marker = await self._first_key(self._marker)
        try:
            await self._revision(at=1 if marker is None else marker.mod_revision)
            foreign_key = await self._obstacle()
            if foreign_key:
                return KeptHistory(foreign_key.decode(errors="backslashreplace"))
            await self._compact(0)  # This deletes nothing.
        except Compacted:
            return None
        except PermissionDenied:
            return KeptHistory()
        return None

    async def _compact_if_allowed(self, revision: int) -> None:
        if not await self._obstacle():
            await self._compact(revision)
            await self._mark()

    async def _obstacle(self) -> bytes:
        """Return another program's key that forbids a compaction, or nothing.

        Raises `PermissionDenied` if the user may not look for such keys.
        """
        if self._client.config.compact == "always":
            return b""
        ours = _ranges_of(self._prefix)
        start = _UNBOUNDED
        while True:
            end, after = ours[0] if ours else (_UNBOUNDED, b"")
            is_gap = start < end or not ours
            found = await self._first_key(start, end) if is_gap else None
            if found is not None:
                if not found.key.endswith(_MARKER):
                    return found.key
                ours = sorted(ours + _ranges_of(found.key.removesuffix(_MARKER)))
            elif ours:
                start = max(start, after)
                del ours[0]
            else:
                return b""

    async def _first_key(self, start: bytes, end: bytes = b"") -> KeyValue | None:
        found = await self._client.read(RangeRequest(key=start, range_end=end, limit=1, keys_only=True))
        return found.kvs[0] if found.kvs else None

    async def _mark(self) -> None:
        request = TxnRequest(success=[put_op(self._marker, b"")])
        await self._client.call(TXN, request.SerializeToString())

    async def _revision(self, at: int = 0) -> int:
        request = RangeRequest(key=self._prefix + b"/k/", keys_only=True, revision=at)
        found = await self._client.read(request)
        return found.header.revision

    async def _compact(self, revision: int) -> None:
        request = CompactionRequest(revision=revision, physical=True)
        await self._client.call("/etcdserverpb.KV/Compact", request.SerializeToString())
        self.compacted = max(self.compacted, revision)
