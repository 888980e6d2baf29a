"""A Store watch on etcd. It reads a snapshot, and then streams the changes from the next revision on."""

import asyncio
from collections import deque
from collections.abc import Callable
from itertools import groupby

import grpc
import grpc.aio

from coterie._core.concurrency.background import cancel_and_wait
from coterie.engines.api import Change, ChangeBatch, Watch
from coterie.errors import CoterieError, Unavailable

from .client import EtcdClient
from .keys import EtcdKeys
from .messages import DELETE, Event, RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse
from .refusals import Compacted, failed_call

_WATCH = "/etcdserverpb.Watch/Watch"
_PAGE = 1000
_MAX_READY = 256
"""How many batches wait for a slow reader; the server keeps the next ones until there is room."""
_RETRY_S = 0.1


class EtcdWatch(Watch):
    """Yields the changes to the keys with a prefix. See `Watch` for the contract.

    The watch is in `running` while it reads from the server. `check` raises once the store is closed.
    """

    def __init__(
        self,
        client: EtcdClient,
        keys: EtcdKeys,
        prefix: str,
        *,
        running: set[EtcdWatch],
        check: Callable[[], None],
    ) -> None:
        self._client = client
        self._keys = keys
        self._running = running
        self._check = check
        self._prefix = prefix
        self._revision: int | None = None
        """The last revision that was put on `_ready`; None before the snapshot."""
        self._ready: deque[ChangeBatch] = deque()
        self._error: Exception | None = None
        self._closed = False
        self._changed = asyncio.Event()
        self._has_room = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def interrupt(self) -> None:
        """Stop reading from the server, and wake a waiting `__anext__`: the watch or the store was closed."""
        if self._task is not None:
            self._task.cancel()
        self._changed.set()

    async def __anext__(self) -> ChangeBatch:
        while not self._closed:
            self._check()
            if self._ready:
                self._has_room.set()
                return self._ready.popleft()
            if self._error is not None:
                error = self._error
                self._error = None
                self._task = None
                raise error
            if self._task is None:
                self._running.add(self)
                self._task = self._client.background.run("a watch of etcd", self._run)
            self._changed.clear()
            await self._changed.wait()
        raise StopAsyncIteration

    async def _run(self) -> None:
        while True:
            try:
                if self._revision is None:
                    await self._put(await self._snapshot())
                await self._follow()
            except Compacted:
                self._restart()
                continue
            except Unavailable:
                # The cluster may come back with an older state, where `_revision` is still to come.
                self._restart()
            except Exception as error:  # noqa: BLE001 - `__anext__` raises it
                if isinstance(error, CoterieError):
                    self._error = error
                else:
                    self._error = Unavailable(f"the watch failed: {error!r}")
                self._changed.set()
                return
            await asyncio.sleep(_RETRY_S)

    async def _snapshot(self) -> ChangeBatch:
        """Return all entries under the prefix, read in pages that all use the same revision."""
        start, end = self._keys.range_of(self._prefix)
        revision = 0
        changes = []
        while True:
            request = RangeRequest(key=start, range_end=end, limit=_PAGE, revision=revision)
            found = await self._client.read(request)
            revision = revision or found.header.revision
            changes += [Change(self._keys.decode(kv.key), kv.value, kv.mod_revision) for kv in found.kvs]
            if not found.more:
                return ChangeBatch(revision, tuple(changes), snapshot=True)
            start = found.kvs[-1].key + b"\0"

    def _restart(self) -> None:
        """Let the next batch be a snapshot."""
        self._revision = None

    async def _follow(self) -> None:
        """Put commits after `_revision` on `_ready` until the stream ends, and raise the reason."""
        client = self._client
        member = client.member
        start, end = self._keys.range_of(self._prefix)
        create = WatchCreateRequest(key=start, range_end=end, start_revision=(self._revision or 0) + 1)
        try:
            metadata = await client.metadata(member)
            stream = client.open_stream(member, _WATCH, metadata)
            try:
                await stream.write(WatchRequest(create_request=create).SerializeToString())
                while (data := await stream.read()) is not grpc.aio.EOF:
                    message = WatchResponse.FromString(data)
                    if message.compact_revision:
                        raise Compacted
                    if message.canceled:
                        raise Unavailable(f"etcd ended a watch: {message.cancel_reason}")
                    for batch in self._batches(message):
                        await self._put(batch)
                failure = failed_call(
                    await stream.code(), await stream.details() or "", client.config.server_name
                )
            finally:
                stream.cancel()
        except grpc.aio.AioRpcError as error:
            failure = failed_call(error.code(), error.details() or "", client.config.server_name)
        if failure.leave_member:
            client.leave(member)
        if failure.log_in:
            client.log_out()
            raise Unavailable("the etcd login has expired")
        raise failure.error

    def _batches(self, message: WatchResponse) -> list[ChangeBatch]:
        # A message holds one or more whole commits, in order.
        batches = []
        for revision, events in groupby(message.events, key=lambda event: event.kv.mod_revision):
            changes = tuple(self._change(event) for event in events)
            batches.append(ChangeBatch(revision, changes))
        return batches

    def _change(self, event: Event) -> Change:
        kv = event.kv
        return Change(self._keys.decode(kv.key), None if event.type == DELETE else kv.value, kv.mod_revision)

    async def _put(self, batch: ChangeBatch) -> None:
        while len(self._ready) >= _MAX_READY:
            self._has_room.clear()
            await self._has_room.wait()
        self._ready.append(batch)
        self._revision = batch.revision
        self._changed.set()

    async def aclose(self) -> None:
        self._closed = True
        self._running.discard(self)
        self._ready.clear()
        self.interrupt()
        if self._task is not None:
            await cancel_and_wait([self._task])
