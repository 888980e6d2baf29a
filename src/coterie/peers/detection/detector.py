"""Drives a node's gossip protocol, by connecting it to the wire and the event loop."""

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping

import msgspec

from coterie._core.ports.entropy import Entropy
from coterie._core.ports.wire import Wire
from coterie._core.telemetry import Counter, Family, counter, gauge

from .config import DetectionConfig
from .connections import Connect, ConnectionCache
from .gossip import Gossip, OutgoingMessage, StateChange
from .messages import NodeHealth, decode, encode
from .table import Peer

_log = logging.getLogger("coterie.detection")
_MAX_CONNECTIONS = 64
"""How many connections stay open. In larger clusters a probe may have to connect first."""


class Detector:
    """Detects which nodes have died, by exchanging messages with other nodes.

    Pass the members that the Store lists to `sync`, and messages from other nodes to `datagram`. The result
    is `suspected`, the nodes that should be called last, and `on_change` is called whenever it changes.
    `load` returns how many calls this node is serving. `on_lost` is called with the id of a node whose open
    connection has broken.
    """

    def __init__(
        self,
        me: Peer,
        wire: Wire,
        *,
        entropy: Entropy,
        connect: Connect,
        load: Callable[[], int],
        on_change: Callable[[], None],
        on_lost: Callable[[str], None] = lambda _id: None,
        config: DetectionConfig,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self.gossip: Gossip = Gossip(me, config, now=self._loop.time(), chance=entropy.randbelow)
        self.suspected: frozenset[str] = frozenset()
        """The ids of the nodes that are suspected or declared dead."""
        self._connections = ConnectionCache(
            wire,
            connect,
            entropy=entropy,
            capacity=_MAX_CONNECTIONS,
            timeout_s=2 * config.period_s,
            on_lost=on_lost,
        )
        self._load = load
        self._on_change = on_change
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False
        self._messages = Counter(
            "coterie_detection_messages_total", "Messages of failure detection.", ("kind", "direction")
        )
        self._changes = Counter(
            "coterie_detection_changes_total", "Changes of the state of other nodes.", ("state",)
        )

    def start(self) -> None:
        """Start the timer that sends heartbeats and probes."""
        self._schedule()

    def sync(self, members: Mapping[str, Peer | None]) -> None:
        """Apply membership changes from the Store, by node id. None means that the node has left."""
        self.gossip.sync(members)
        self._apply_changes()

    def datagram(self, body: bytes, peer: str) -> None:
        """Process a message from another node. A message that cannot be decoded is counted and dropped."""
        if self._closed:
            return
        try:
            message = decode(body)
        except msgspec.DecodeError:
            self._messages.add(("unreadable", "in"))
            return
        self._messages.add((type(message).__name__.lower(), "in"))
        due = self.gossip.next_at
        self._send(self.gossip.received(message, self._loop.time()))
        self._apply_changes()
        if self.gossip.next_at < due:
            self._schedule()

    def leave(self) -> None:
        """Notify other nodes that this node is leaving."""
        if not self._closed:
            self._send(self.gossip.leave())

    async def close(self) -> None:
        """Stop without notifying other nodes. Idempotent."""
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        await self._connections.close()

    def _schedule(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if not self._closed:
            # uvloop has millisecond resolution and may fire early. The minimum delay prevents a busy loop.
            at = max(self.gossip.next_at, self._loop.time() + 0.001)
            self._timer = self._loop.call_at(at, self._tick)

    def _tick(self) -> None:
        self.gossip.loads.load = max(0, self._load())
        self._send(self.gossip.tick(self._loop.time()))
        self._apply_changes()
        self._schedule()

    def _send(self, sends: Iterable[OutgoingMessage]) -> None:
        for send in sends:
            self._messages.add((type(send.message).__name__.lower(), "out"))
            self._connections.send(send.address, encode(send.message))

    def _apply_changes(self) -> None:
        changes = self.gossip.take_changes()
        if not changes:
            return
        for change in changes:
            self._report(change)
        members = self.gossip.table.members
        candidates = self.suspected.union(change.id for change in changes)
        suspected = frozenset(id_ for id_ in candidates if _is_suspected(members.get(id_)))
        if any(change.after is None or change.after >= NodeHealth.DEAD for change in changes):
            self._connections.retain(
                {known.address for known in members.values() if known.state < NodeHealth.LEFT}
            )
        if suspected != self.suspected:
            self.suspected = suspected
            self._on_change()

    def _report(self, change: StateChange) -> None:
        if change.after is None:
            return
        self._changes.add((change.after.name.lower(),))
        if change.before is not None:
            known = self.gossip.table.members[change.id]
            _log.info(
                "the failure detector considers the node %s (%s) %s",
                known.name,
                known.address,
                known.state.name.lower(),
            )

    def collect(self) -> Iterable[Family]:
        """Yield the metrics of failure detection."""
        gossip = self.gossip
        yield self._messages.family()
        yield self._changes.family()
        yield gauge("coterie_detection_suspects", "Nodes that are suspected or dead.", len(self.suspected))
        yield gauge(
            "coterie_detection_health",
            "The node's local health score: 0 is healthy.",
            gossip.health.score,
        )
        yield gauge("coterie_detection_links", "Connections for failure detection.", len(self._connections))
        phis = [gossip.phi(id_, self._loop.time()) or 0.0 for id_ in gossip.watched]
        yield gauge(
            "coterie_detection_phi_max",
            "The greatest phi of the nodes that send their heartbeats to this one.",
            max(phis, default=0.0),
        )
        counted = gossip.statistics
        yield counter("coterie_detection_probes_total", "Probes of other nodes.", counted.probes)
        yield counter("coterie_detection_failed_total", "Probes without a response.", counted.failed)
        yield counter("coterie_detection_suspected_total", "Suspicions of other nodes.", counted.suspected)
        yield counter("coterie_detection_died_total", "Nodes that were declared dead.", counted.died)
        yield counter(
            "coterie_detection_refuted_total", "Suspicions of this node that it refuted.", counted.refuted
        )
        yield counter("coterie_detection_paused_total", "Pauses of this node.", counted.paused)


def _is_suspected(known: Peer | None) -> bool:
    return known is not None and known.state in {NodeHealth.SUSPECT, NodeHealth.DEAD}
