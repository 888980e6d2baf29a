"""The client that keeps an edge node in sync with the centre whenever the centre is reachable."""

import asyncio
import logging
import math
import socket
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import timedelta
from typing import Any

import msgspec
from msgspec.structs import replace

from coterie import Node
from coterie._core.concurrency.background import Background, backoff_s, wait_at_most
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.context import current
from coterie._core.ranges import in_seconds
from coterie._core.telemetry.repeats import LogRateLimiter
from coterie.errors import Conflict, CoterieError, InvalidArgument, Outcome, PermissionDenied, Unavailable
from coterie.peers.tcp.links import TcpLinks

from ...crdt import VersionVector
from ...merged.access.maps import MergedMap
from ..settings import EdgeSettings
from ..shared.protocol import (
    HEARTBEAT_S,
    EdgeHello,
    EdgePing,
    EdgeWelcome,
    Park,
    Resume,
    SubscribedMap,
    SyncRequest,
    Traffic,
    printable,
)
from .connection import CentreConnection, connect
from .copy import Copy
from .disk import EdgeDisk

_log = logging.getLogger("coterie.edge")
_START_S = 2.0
_BATCH_DELAY_S = 0.02
"""Changes made within this many seconds are batched into one message."""
_MAX_PAUSE_S = 30.0
"""The maximum reconnect backoff. It takes about ten minutes to reach, so short outages end quickly."""
_RETRY_REFUSED_S = 300.0
PATIENCE_S = 60.0
"""How long an edge keeps looking for a centre node that has every change the edge has seen.

The search is limited because the only such node may be gone permanently.
"""


class EdgeStatus(msgspec.Struct, frozen=True):
    """The sync state of an edge node.

    Byte counts cover the messages since the edge started, without TLS and framing.
    """

    centre: str
    """The name of the centre node that the edge is connected to, or an empty string while offline."""
    pending_keys: int
    """How many keys have changes that the centre lacks."""
    synced_at: float | None
    """When the edge last had nothing left to send or receive, in seconds since 1970."""
    bytes_sent: int
    bytes_received: int
    problem: str


def this_edge() -> Edge | None:
    """Return the `Edge` of the current node, or None if the code is running in the centre."""
    return current().bindings.get(Edge)


def edge_of(node: Node) -> Edge:
    """Return the `Edge` of a running node. Raises `LookupError` if the node is not an edge node."""
    edge = node._call.bindings.get(Edge)
    if edge is None:
        raise LookupError(f"{node.name} is not an edge node")
    return edge


class Edge:
    """An edge node's link to the centre. Applications get it from `this_edge()`, and tests from `edge_of`."""

    def __init__(self, runtime: Runtime, disk: EdgeDisk) -> None:
        """Only Coterie calls this constructor."""
        self.name: str = runtime.config.name or socket.gethostname()[:64]
        """The name by which the centre knows this edge."""
        self.prefixes: Mapping[str, tuple[str, ...]] = {
            name: each.subscribed for name, each in disk.copies.items()
        }
        """The key prefixes that this edge subscribes to, by map name."""
        self._runtime = runtime
        self._disk = disk
        self._background = Background(runtime.ports.entropy.random, longest_pause_s=_MAX_PAUSE_S)
        self._task: asyncio.Task[None] | None = None
        self._connection: CentreConnection | None = None
        self._centre = ""
        self._problem = ""
        self._synced_at: float | None = None
        self._traffic = Traffic()
        self._repeats = LogRateLimiter()
        self._give_up_at = math.inf
        self._changed = asyncio.Event()
        self._sync_wanted = asyncio.Event()
        self._progress = asyncio.Event()
        # Counts of sync rounds. A round syncs every map once.
        self._begun = 0
        self._finished = 0
        self._failures = 0
        self._waiting = 0  # The number of `sync` calls that are waiting.
        self._refusals: dict[str, tuple[float, CoterieError]] = {}
        """For each map whose upload the centre has rejected: the time of the next attempt, and the error."""
        for copy in disk.copies.values():
            copy.log.on_write = self._changed.set

    def status(self) -> EdgeStatus:
        """Return the current sync state of this edge."""
        pending = sum(len(copy.pending()) for copy in self._disk.copies.values())
        sent = self._traffic.sent
        received = self._traffic.received
        return EdgeStatus(self._centre, pending, self._synced_at, sent, received, self._problem)

    async def sync(self, *, timeout_s: float | timedelta = 30.0) -> None:
        """Wait until the centre's engine has all earlier writes, and this edge has the centre's changes.

        Connects immediately if necessary. Raises `Unavailable` if the edge is asleep or the timeout expires,
        and the centre's error if the centre rejects a change. In both cases, the edge keeps its writes.
        """
        timeout_s = in_seconds(timeout_s)
        if self._task is None:
            raise Unavailable("the edge is asleep", hint="call wake() first")
        needed = self._begun + 1
        self._sync_wanted.set()
        self._changed.set()
        self._waiting += 1
        try:
            has_synced = await self._wait_until(lambda: self._finished >= needed, timeout_s)
        finally:
            self._waiting -= 1
        if not has_synced:
            raise Unavailable(
                f"the edge did not sync in {timeout_s:.3g} s: {self._problem or 'it is still trying'}"
            )
        for _, error in self._refusals.values():
            raise error

    async def sleep(self) -> None:
        """Disconnect, and stop using the network until `wake` is called. The application keeps running."""
        self._task = None
        await self._background.stop()

    def wake(self) -> None:
        """Connect again after `sleep`."""
        if self._task is None:
            self._task = self._background.run("syncing with the centre", self._keep_connecting)

    async def discard(self, mapping: MergedMap[Any], prefix: str) -> int:
        """Undo the changes under `prefix` that the centre lacks, and return the number of affected keys.

        Use this to drop changes that the centre rejects.
        """
        if mapping.name not in self._disk.copies:
            raise InvalidArgument(f"this edge does not sync the map {mapping.name!r}")
        return await self._disk.copies[mapping.name].discard(prefix)

    # The methods below are called by the node, not by user code.

    async def _start(self) -> None:
        """Connect, and wait briefly for the first sync, so that the application starts with fresh values."""
        self.wake()
        await self._wait_until(lambda: bool(self._finished or self._failures), _START_S)

    async def _stop(self) -> None:
        """Upload pending changes, and park the writer id so that the next start can reuse it.

        An offline edge does neither.
        """
        if self._task is not None and not self._failures:
            self._disk.stopping = True
            with suppress(CoterieError):
                await self.sync(timeout_s=3)
                if self._disk.has_written:
                    park = Park(self._disk.writer, self._runtime.ports.entropy.secret(16))
                    await self._current_connection().ask(park, bool)
                    await self._disk.park(park)

    def _current_connection(self) -> CentreConnection:
        """Return the connection to the centre. Raises `Unavailable` while the edge is offline."""
        if self._connection is None:
            if self._problem:
                reason = self._problem
            elif self._task and not self._finished:
                reason = "it is connecting"
            else:
                reason = "it is asleep"
            raise Unavailable(
                f"this operation requires the centre, but the edge is offline: {reason}",
                hint="try again later, or use an eventual map",
                outcome=Outcome.NOT_APPLIED,
            )
        return self._connection

    async def _wait_until(self, done: Callable[[], bool], timeout_s: float) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not done():
                    await self._progress.wait()
        return done()

    def _report(self, problem: str) -> None:
        """Record the current problem, log it if it is new, and wake the tasks that wait for a sync."""
        problem = printable(problem, 1000)
        if problem != self._problem and self._repeats.admit(problem, self._runtime.ports.clock.monotonic()):
            message = "the edge is in sync"
            if problem:
                message = f"the edge cannot sync, and keeps trying: {problem}"
            _log.warning("%s", message)
        self._problem = problem
        self._progress.set()
        self._progress.clear()

    async def _keep_connecting(self) -> None:
        settings = self._runtime.config.of(EdgeSettings)
        entropy = self._runtime.ports.entropy
        urls = settings.edge.split(",")
        index = entropy.randbelow(len(urls))
        while True:
            self._sync_wanted.clear()
            try:
                await self._connect(urls[index % len(urls)])
                pause_s = settings.sync_every_s
            except Exception as error:  # noqa: BLE001 - after a senseless answer, try the next URL too
                index += 1
                self._failures += 1
                self._report(str(error) if isinstance(error, CoterieError) else repr(error))
                longest_s = max(min(self._failures / 2, _MAX_PAUSE_S), settings.sync_every_s)
                pause_s = backoff_s(self._failures // len(urls), first_s=0.1, longest_s=longest_s)
                # Add jitter, so that edges that lose the same node do not all reconnect together.
                pause_s *= 0.5 + 0.5 * entropy.random()
            await wait_at_most(self._sync_wanted, pause_s)

    async def _connect(self, url: str) -> None:
        settings = self._runtime.config.of(EdgeSettings)
        links = TcpLinks(self._runtime.ports.entropy)
        async with connect(links, settings, url, self._traffic, self._changed) as connection:
            try:
                await self._handshake(connection)
                await self._sync_round(connection)
                while not settings.sync_every_s or self._disk.stopping:
                    await asyncio.sleep(_BATCH_DELAY_S)
                    await wait_at_most(self._changed, HEARTBEAT_S)
                    await self._sync_round(connection)
            finally:
                self._connection = None
                self._centre = ""

    async def _handshake(self, connection: CentreConnection) -> None:
        disk = self._disk
        declared = self._runtime.app.declared(MergedMap)
        maps = {}
        now = self._runtime.ports.clock.monotonic()
        for name, copy in disk.copies.items():
            await copy.log.flush()  # The previous connection may have closed in the middle of a write.
            copy.centre = VersionVector()
            horizon = copy.scope.horizon if now < self._give_up_at else (0, 0)
            maps[name] = SubscribedMap(
                copy.scope.prefixes, declared[name]._kind.description, copy.unknown_writers(), horizon
            )
        try:
            welcome = await connection.ask(EdgeHello(self._runtime.app.name, self.name, maps), EdgeWelcome)
        except Conflict:
            self._give_up_at = min(self._give_up_at, now + PATIENCE_S)
            raise
        self._connection = connection
        self._centre = printable(welcome.node, 64)
        self._give_up_at = math.inf
        connection.max_timeout_s = welcome.max_timeout_s
        disk.clock.follow(welcome.time_s, welcome.doubt_s)
        self._refusals.clear()  # This centre node may have different access rules.
        parked = disk.parked
        disk.parked = None
        if parked is not None and await connection.ask(Resume(parked.writer, parked.token), bool):
            disk.write_as(parked.writer)
        for name, copy in disk.copies.items():
            copy.centre.update(zip(maps[name].follow, welcome.numbers[name], strict=True))
            if copy.scope.horizon[0] not in {0, welcome.horizons[name][0]} or copy.centre_has_lost_uploads:
                await copy.begin_generation()
                await copy.save(welcome.horizons[name])
                raise Conflict(
                    f"the centre's engine was restored, so the edge sends its part of {name!r} again"
                )
            await copy.save(welcome.horizons[name])
            await connection.reconcile(copy)

    async def _sync_round(self, connection: CentreConnection) -> None:
        self._begun += 1
        if self._sync_wanted.is_set():
            self._refusals.clear()
        self._changed.clear()
        self._sync_wanted.clear()
        for name, copy in self._disk.copies.items():
            await self._sync_map(connection, name, copy)
        if not self._disk.copies:
            await connection.ask(EdgePing(), bool)
        self._finished = self._begun
        self._failures = 0
        if not self._refusals:
            self._synced_at = self._runtime.ports.clock.time()
        self._report("; ".join(str(error) for _, error in self._refusals.values()))

    async def _sync_map(self, connection: CentreConnection, name: str, copy: Copy) -> None:
        now = self._runtime.ports.clock.monotonic()
        if name in self._refusals and self._refusals[name][0] <= now:
            del self._refusals[name]
        while name not in self._refusals:
            request, more = copy.next_upload()
            try:
                more |= await connection.exchange(copy, replace(request, fresh=self._waiting > 0))
            except (PermissionDenied, InvalidArgument) as error:
                self._refusals[name] = now + _RETRY_REFUSED_S, error
            else:
                if not more:
                    return
        # Downloads continue while uploads are refused.
        await connection.exchange(copy, SyncRequest(name, fresh=self._waiting > 0))
