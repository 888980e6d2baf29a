"""`HealthBlock`: what a node can tell `coterie doctor` about itself, its peers and the engine."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable

import msgspec

from ...errors import CoterieError
from ...ports.background import Background, wait_at_most
from ...ports.store import RemembersFailure
from .. import Block, Runtime
from ..members import EventKind, MemberEvent, MemberState
from ..membership import Member, MembershipBlock
from ..membership.absence import Absence
from ..node_requests import PING, NodeRequest
from ..telemetry.failures import RECENT_S, Failing
from ..telemetry.log_output import LogHandler

__all__ = ["DEATHS_S", "HEALTH", "Death", "Health", "HealthBlock", "Probe"]

DEATHS_S = 900.0
_PROBE_TIMEOUT_S = 2.5
_PROBE_VALID_S = 60.0
_SLOW_S = 0.2
_SILENCE_S = 2.0
"""A shorter suspicion may be a mere rumor: a node that was cut off spreads them about all others."""
_RETRIED_S = 10.0
"""Work that waits for the Store tries again within this time, so an older failure is over."""
_PINGS_PER_S = 5
"""On average, however many consoles are open."""
_FEW_PEERS = 8
_SPREAD_S = 5.0
"""Pings that nobody waits for are spread over this time: among 50 nodes, they open 2,450 connections."""
_MAX_REMEMBERED = 200


class Death(msgspec.Struct, frozen=True):
    """A node that left the cluster without draining."""

    id: str
    name: str
    ago_s: float
    address: str = ""


class Probe(msgspec.Struct, frozen=True):
    """What a node could not reach when it last tried."""

    engine: str = ""
    """The error of a read; empty if it succeeded."""
    peers: tuple[str, ...] = ()
    """The ids of the nodes that did not answer."""
    slow: dict[str, float] = {}
    """How many seconds those took that answered slowly, by id. The engine has the empty one."""


class Health(msgspec.Struct, frozen=True, kw_only=True):
    """A node's answer to the doctor."""

    received: float
    sent: float
    """When the question arrived and the answer left, in seconds since 1970 by the node's clock."""
    probe: Probe
    absence: Absence | None = None
    refused: str = ""
    """Why a commit has just failed. A full engine may take small writes, such as the doctor's."""
    failing: list[Failing] = []
    deaths: list[Death]
    silences: list[tuple[str, float]] = []
    """Each time that it has recently suspected a node for long: the id, and how many seconds ago."""
    dropped_lines: int
    """All log lines that it has dropped, if it did so recently."""


HEALTH = NodeRequest[float, Health]("health")


class HealthBlock(Block):
    """Remembers recent trouble, and probes the engine and all peers when somebody asks.

    Gossip cannot replace the probe: it routes around a broken link between two nodes, and so hides it.
    """

    name = "health"

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self._clock = runtime.ports.clock
        self._membership = runtime.block(MembershipBlock)
        self._membership.followers.append(self._follow)
        self._deaths: deque[tuple[Member, float]] = deque(maxlen=_MAX_REMEMBERED)
        self._silences: deque[tuple[str, float]] = deque(maxlen=_MAX_REMEMBERED)
        self._looks: dict[str, asyncio.TimerHandle] = {}
        self._membership.on_suspicion.append(self._suspect)
        self._background = Background(runtime.ports.entropy.random)
        self._probing: asyncio.Task[None] | None = None
        self._awaited = asyncio.Event()
        self._found, self._found_at = Probe(), -math.inf
        HEALTH.answer(runtime, self._health)

    def _follow(self, event: MemberEvent) -> None:
        if event.kind is EventKind.LEFT and event.member.state is MemberState.SERVING:
            self._deaths.append((event.member, self._clock.monotonic()))

    def _suspect(self, id_: str) -> None:
        """Note a silence if the node is still suspected in a while."""

        def look_again() -> None:
            del self._looks[id_]
            if id_ in self._membership.suspected:
                self._silences.append((id_, self._clock.monotonic()))

        if id_ in self._looks:  # It has answered in between.
            self._looks[id_].cancel()
        self._looks[id_] = asyncio.get_running_loop().call_later(_SILENCE_S, look_again)

    async def _health(self, wait_s: float) -> Health:
        """Answer within `wait_s`. A probe that takes longer shows in a later answer.

        With many peers, a caller who cannot wait for a whole probe gets the previous result at once.
        """
        received, now = self._clock.time(), self._clock.monotonic()
        peers = [each for each in self._membership.members if each.address and each.id != self.runtime.id]
        if self._probing is None or (
            self._probing.done() and now - self._found_at > len(peers) / _PINGS_PER_S
        ):
            self._awaited.clear()
            self._probing = self._background.run("probing the engine and peers", lambda: self._probe(peers))
        if len(peers) <= _FEW_PEERS or wait_s >= _PROBE_TIMEOUT_S:
            self._awaited.set()
            await asyncio.wait({self._probing}, timeout=wait_s)
        stores: list[object] = [engine.store for engine in self.runtime.ports.engines]
        return Health(
            received=received,
            sent=self._clock.time(),
            probe=self._found if now - self._found_at < _PROBE_VALID_S else Probe(),
            absence=self._membership.membership.absences.recent,
            refused="".join(
                each.failure(_RETRIED_S) for each in stores if isinstance(each, RemembersFailure)
            ),
            failing=self.runtime.failures.current(),
            deaths=[
                Death(m.id, m.name, now - at, m.address) for m, at in self._deaths if now - at < DEATHS_S
            ],
            silences=[(id_, now - at) for id_, at in self._silences if now - at < RECENT_S],
            dropped_lines=LogHandler.dropped if received - LogHandler.dropped_at < RECENT_S else 0,
        )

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
            return getattr(error, "message", f"no answer within {_PROBE_TIMEOUT_S:g} s")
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
        for look in self._looks.values():
            look.cancel()
        await self._background.stop()
