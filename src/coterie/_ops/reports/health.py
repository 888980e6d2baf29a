"""The block that reports to `coterie doctor` on the health of a node, its peers and the engine."""

import asyncio
import heapq
import math
from collections import deque
from collections.abc import Awaitable, Collection

import msgspec

from coterie._core.cluster.members import MemberEvent
from coterie._core.cluster.membership import Member, MembershipBlock
from coterie._core.cluster.membership.absence import Absence
from coterie._core.cluster.node_requests import PING, NodeRequest, is_on_foreign_loopback
from coterie._core.concurrency.background import Background, wait_at_most
from coterie._core.effects.stalls import StalledWork
from coterie._core.errors import CoterieError
from coterie._core.kernel.runtime import Block, Runtime
from coterie._core.node.hangs import HangBlock
from coterie._core.ports.store import RemembersFailure
from coterie._core.runs.external_pool import ExternalPool
from coterie._core.telemetry.failures import RECENT_S, Failing
from coterie._core.telemetry.log_output import LogHandler

from .deaths import Death, DeathLog, MissingNode, successors

_PROBE_TIMEOUT_S = 2.5
_PROBE_VALID_S = 60.0
_SLOW_S = 0.2
_SILENCE_S = 2.0
"""Shorter suspicions are not reported: a node that was cut off spreads false rumors about all others."""
_RETRIED_S = 10.0
"""Work that waits for the Store retries within this time, so an older failure must have been resolved."""
_PINGS_PER_S = 5
"""The limit on a node's average ping rate, no matter how many consoles are open."""
_FEW_PEERS = 8
_SPREAD_S = 5.0
"""Pings that no caller waits for are spread over this time, since 50 nodes open 2,450 connections."""
_MAX_REMEMBERED = 200
_MAX_STALLS = 100


class Probe(msgspec.Struct, frozen=True):
    """The result of a node's last attempt to reach the engine and its peers."""

    engine: str = ""
    """The error from a test read of the engine. Empty if the read succeeded."""
    peers: tuple[str, ...] = ()
    """The ids of the nodes that did not respond."""
    slow: dict[str, float] = {}
    """The response time in seconds of each slow node, by id. The engine's id is the empty string."""


class Health(msgspec.Struct, frozen=True, kw_only=True):
    """A node's health report for the doctor."""

    received: float
    sent: float
    """When the request arrived and when the response was sent, in Unix time on the node's clock."""
    probe: Probe
    absence: Absence | None = None
    refused: str = ""
    """The error of a recently failed commit. A full engine may still accept the doctor's small writes."""
    failing: list[Failing] = []
    deaths: list[Death]
    missing: list[MissingNode] = []
    silences: list[tuple[str, float]] = []
    """The node's recent long suspicions, each as the suspected node's id and how many seconds ago."""
    dropped_lines: int
    """The total number of log lines that the node has dropped, or 0 if it has dropped none recently."""
    worker_silent_s: float = 0.0
    """The seconds since the node last heard from its `ExternalWorker`."""
    stalled: list[StalledWork] = []
    """The node's oldest stalls. Those of runs are stored, and are included only if an attempt hangs."""
    has_only_hung_threads: bool = False


HEALTH = NodeRequest[float, Health]("health")


def missing_nodes(reports: Collection[Health], members: Collection[Member]) -> list[MissingNode]:
    """Return the dead nodes that no node has replaced, one for each name."""
    replaced = successors((death for each in reports for death in each.deaths), members)
    running = {member.label for member in members}
    missing = sorted((node for each in reports for node in each.missing), key=lambda node: -node.ago_s)
    latest = {node.member.label: node for node in missing}
    return [node for name, node in latest.items() if name not in running and node.member.id not in replaced]


class HealthBlock(Block):
    """Records recent problems, and probes the engine and all peers on request.

    Gossip cannot replace this probe, because it routes around a broken link between two nodes and so hides
    it.
    """

    name = "health"

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self._clock = runtime.ports.clock
        self._membership = runtime.block(MembershipBlock)
        self._membership.followers.append(self._follow)
        self._deaths = DeathLog(max(runtime.lease_s, runtime.ports.store.guarantees.min_lease_s))
        self._silences: deque[tuple[str, float]] = deque(maxlen=_MAX_REMEMBERED)
        self._rechecks: dict[str, asyncio.TimerHandle] = {}
        self._membership.on_suspicion.append(self._suspect)
        self._background = Background(runtime.ports.entropy.random)
        self._probing: asyncio.Task[None] | None = None
        self._awaited = asyncio.Event()
        self._found = Probe()
        self._found_at = -math.inf
        HEALTH.answer(runtime, self._health)

    def _follow(self, event: MemberEvent) -> None:
        members = self._membership.membership.view.members.values()
        self._deaths.follow(event, members, now=self._clock.monotonic(), time=self._clock.time())

    def _suspect(self, id_: str) -> None:
        """Record the suspicion of a node if that node is still suspected after `_SILENCE_S`."""

        def recheck() -> None:
            del self._rechecks[id_]
            if id_ in self._membership.suspected:
                self._silences.append((id_, self._clock.monotonic()))

        if id_ in self._rechecks:  # The node has responded since the previous suspicion.
            self._rechecks[id_].cancel()
        self._rechecks[id_] = asyncio.get_running_loop().call_later(_SILENCE_S, recheck)

    async def _health(self, wait_s: float) -> Health:
        """Return the health report within `wait_s`. A probe that takes longer appears in a later report.

        If there are many peers and the caller cannot wait for a whole probe, it gets the previous result
        immediately.
        """
        received = self._clock.time()
        now = self._clock.monotonic()
        peers = self._peers()
        if self._probing is None or (
            self._probing.done() and now - self._found_at > len(peers) / _PINGS_PER_S
        ):
            self._awaited.clear()
            self._probing = self._background.run("probing the engine and peers", lambda: self._probe(peers))
        if len(peers) <= _FEW_PEERS or wait_s >= _PROBE_TIMEOUT_S:
            self._awaited.set()
            await asyncio.wait({self._probing}, timeout=wait_s)
        stores: list[object] = [engine.store for engine in self.runtime.ports.engines]
        external = self.runtime.bindings.get(ExternalPool) or ExternalPool()
        return Health(
            received=received,
            sent=self._clock.time(),
            probe=self._found if now - self._found_at < _PROBE_VALID_S else Probe(),
            absence=self._membership.membership.absences.recent,
            refused="".join(
                each.failure(_RETRIED_S) for each in stores if isinstance(each, RemembersFailure)
            ),
            failing=self.runtime.failures.current(),
            deaths=self._deaths.recent(now),
            missing=self._deaths.missing(now),
            silences=[(id_, now - at) for id_, at in self._silences if now - at < RECENT_S],
            dropped_lines=LogHandler.dropped if received - LogHandler.dropped_at < RECENT_S else 0,
            worker_silent_s=external.silent_s(),
            stalled=self._oldest_stalls(),
            has_only_hung_threads=self.runtime.block(HangBlock).has_only_hung_threads,
        )

    def _oldest_stalls(self) -> list[StalledWork]:
        stalled = (each for block in self.runtime.blocks for each in block._stalled())
        return heapq.nsmallest(_MAX_STALLS, stalled, key=lambda each: each.stall.since)

    def _peers(self) -> list[Member]:
        if not self.runtime.has_peers:
            return []
        others = (each for each in self._membership.members if each.id != self.runtime.id)
        return [each for each in others if each.address and not is_on_foreign_loopback(self.runtime, each)]

    async def _probe(self, peers: list[Member]) -> None:
        slow: dict[str, float] = {}
        pings = (self._ping(peer, _SPREAD_S * turn / len(peers), slow) for turn, peer in enumerate(peers, 1))
        engine, silent = await asyncio.gather(self._read(slow), asyncio.gather(*pings))
        self._found = Probe(engine, tuple(filter(None, silent)), slow)
        self._found_at = self._clock.monotonic()

    async def _timed(self, request: Awaitable[object], id_: str, slow: dict[str, float]) -> None:
        began = self._clock.monotonic()
        await request
        if (took_s := self._clock.monotonic() - began) >= _SLOW_S:
            slow[id_] = took_s

    async def _read(self, slow: dict[str, float]) -> str:
        try:
            async with asyncio.timeout(_PROBE_TIMEOUT_S):
                await self._timed(self._membership.membership.lease_of(self.runtime.id), "", slow)
        except (CoterieError, TimeoutError) as error:
            return getattr(error, "message", f"no response within {_PROBE_TIMEOUT_S:g} s")
        return ""

    async def _ping(self, peer: Member, delay_s: float, slow: dict[str, float]) -> str:
        await wait_at_most(self._awaited, delay_s)
        if peer.id not in self._membership.membership.view.members:
            return ""
        try:
            ping = PING.ask(self.runtime.channels[peer.address], None, timeout_s=_PROBE_TIMEOUT_S)
            await self._timed(ping, peer.id, slow)
        except CoterieError:
            return peer.id
        return ""

    async def close(self) -> None:
        for timer in self._rechecks.values():
            timer.cancel()
        await self._background.stop()
