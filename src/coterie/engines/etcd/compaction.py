"""Compacts etcd's history before it fills the servers' storage quota.

etcd keeps every version of every key until somebody compacts its history, and takes no write at all once its
database has reached a quota, by default 2 GB.
"""

import asyncio
import logging
from collections import deque
from contextlib import suppress

from coterie.errors import CoterieError, PermissionDenied

from .client import EtcdClient
from .messages import CompactionRequest, RangeRequest
from .refusals import Compacted

_log = logging.getLogger("coterie.etcd")


class Compactor:
    """Once a minute, deletes the history that is more than five minutes old.

    Every client runs a compactor. Compacting a revision that is already compacted does no harm.
    """

    every_s: float = 60.0
    keep: int = 5

    def __init__(self, client: EtcdClient) -> None:
        self.compacted: int = 0
        """The last revision whose history this client has deleted."""
        self._client = client
        client.background.run("the compaction of etcd", self._run)

    async def _run(self) -> None:
        revisions: deque[int] = deque()
        while True:
            await asyncio.sleep(self.every_s)
            try:
                revisions.append(await self._revision())
                if len(revisions) > self.keep:
                    await self._compact(revisions.popleft())
            except Compacted:
                pass
            except CoterieError as error:
                _log.debug("the history of etcd cannot be compacted: %s", error)

    async def is_needed_but_refused(self) -> bool:
        """Return whether nobody has ever compacted the history, and this client may not."""
        with suppress(Compacted):
            await self._revision(at=1)
            try:
                await self._compact(0)  # This deletes nothing.
            except PermissionDenied:
                return True
        return False

    async def _revision(self, at: int = 0) -> int:
        request = RangeRequest(key=f"{self._client.config.prefix}/k/".encode(), keys_only=True, revision=at)
        found = await self._client.read(request)
        return found.header.revision

    async def _compact(self, revision: int) -> None:
        request = CompactionRequest(revision=revision, physical=True)
        await self._client.call("/etcdserverpb.KV/Compact", request.SerializeToString())
        self.compacted = max(self.compacted, revision)
