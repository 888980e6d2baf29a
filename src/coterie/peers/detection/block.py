"""The block that runs failure detection on a node, and fetches its results on a client connection."""

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress

import msgspec

from coterie._core.cluster.membership import EventKind, Member, MemberEvent, MembershipBlock, MemberState
from coterie._core.cluster.node_requests import PING, NodeRequest, is_on_foreign_loopback
from coterie._core.concurrency.background import Background
from coterie._core.errors import CoterieError
from coterie._core.kernel.runtime import Block, Runtime
from coterie._core.node.status import DetectionStatus
from coterie._core.ports.wire import Channel
from coterie._core.telemetry import Family

from .config import DetectionConfig
from .detector import Detector
from .failover import Failover
from .messages import NodeHealth
from .table import Peer

_SUSPECTS = NodeRequest[None, list[str]]("suspects")


class DetectionBlock(Block):
    """Detects members that have died or are hanging, so that clients call them last and their work moves."""

    name = "detection"
    order = 10

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self.detector: Detector | None = None
        """None on a client connection, or if gossip is turned off."""
        self._membership = runtime.block(MembershipBlock)
        self._background = Background(runtime.ports.entropy.random)
        _SUSPECTS.answer(runtime, lambda _: self._suspects())

    async def open(self) -> None:
        if self.runtime.config.gossip_s and not self.runtime.node:
            self._background.run("asking nodes whom they suspect", self._poll_suspects)

    async def run(self) -> None:
        runtime = self.runtime
        membership = self._membership
        if not runtime.config.gossip_s:
            return
        assert membership.membership.me is not None  # noqa: S101 - it joins before this block runs
        failover = Failover(runtime, membership, self._background)
        detector = self.detector = Detector(
            _as_peer(membership.membership.me),
            runtime.ports.wire,
            entropy=runtime.ports.entropy,
            connect=_ping,
            load=runtime.pending,
            on_change=lambda: membership.suspect(detector.suspected),
            on_lost=failover.check,
            config=DetectionConfig.every(runtime.config.gossip_s),
        )
        membership.followers.append(self._sync)
        detector.sync({each.id: _as_peer(each) for each in membership.members if self._is_peer(each)})
        detector.start()

    def datagram(self, body: bytes, peer: str) -> None:
        """Handle a gossip message from another node."""
        if self.detector is not None:
            self.detector.datagram(body, peer)

    def _is_peer(self, member: Member) -> bool:
        """Return whether `member` takes part. A node that could never be reached would always look dead."""
        return bool(member.address) and not is_on_foreign_loopback(self.runtime, member)

    def _sync(self, event: MemberEvent) -> None:
        if self.detector is not None and self._is_peer(event.member):
            known = None if event.kind is EventKind.LEFT else _as_peer(event.member)
            self.detector.sync({event.member.id: known})

    async def leave(self) -> None:
        if self.detector is not None:
            self.detector.leave()

    async def close(self) -> None:
        if self.detector is not None:
            await self.detector.close()
        await self._background.stop()

    def collect(self) -> Iterable[Family]:
        return () if self.detector is None else self.detector.collect()

    def status(self) -> Mapping[str, object]:
        """Return the fields of `DetectionStatus`, or an empty mapping if gossip is turned off."""
        if self.detector is None:
            return {}
        gossip = self.detector.gossip
        now = asyncio.get_running_loop().time()
        nodes = gossip.table.members
        registered = {member.id for member in self._membership.members}
        phis = {id_: gossip.phi(id_, now) for id_ in gossip.watched}
        loads = {id_: gossip.loads.get(id_) for id_ in nodes}
        status = DetectionStatus(
            suspects={id_: nodes[id_].state.name.lower() for id_ in sorted(self.detector.suspected)},
            phis={id_: round(phi, 2) for id_, phi in phis.items() if phi is not None},
            loads={id_: load for id_, load in loads.items() if load is not None},
            health=gossip.health.score,
            strangers={
                known.id: f"{known.name} at {known.address}"
                for known in nodes.values()
                if known.state is NodeHealth.ALIVE and known.id not in registered
            },
        )
        return msgspec.structs.asdict(status)

    def _suspects(self) -> list[str]:
        return [] if self.detector is None else sorted(self.detector.suspected)

    async def _poll_suspects(self) -> None:
        """Periodically ask a random node for its suspects. A client does not detect failures itself."""
        period_s = 2 * self.runtime.config.gossip_s
        unresponsive_id = ""
        while True:
            await asyncio.sleep(period_s)
            serving = [
                m for m in self._membership.members if self._is_peer(m) and m.state is MemberState.SERVING
            ]
            if len(serving) < 2:
                self._membership.suspect(frozenset())
                continue
            others = [member for member in serving if member.id != unresponsive_id]
            asked = others[self.runtime.ports.entropy.randbelow(len(others))]
            unresponsive_id = asked.id
            with suppress(CoterieError):
                channel = self.runtime.channels[asked.address]
                suspects = await _SUSPECTS.ask(channel, None, timeout_s=period_s / 2)
                self._membership.suspect(frozenset(suspects))
                unresponsive_id = ""


def _as_peer(member: Member) -> Peer:
    return Peer(member.id, member.name, member.address)


async def _ping(channel: Channel, timeout_s: float) -> str:
    return await PING.ask(channel, None, timeout_s=timeout_s)
