"""The gossip protocol of failure detection, for one node. No I/O: time and randomness are inputs.

The protocol is SWIM (Das, Gupta and Motivala, "SWIM: Scalable Weakly-consistent Infection-style Process Group
Membership Protocol", DSN 2002) with the local health of Lifeguard (Dadgar et al., DSN 2018):

- In each period, a node probes one other node. If the target does not respond in time, the node asks some
  helpers to probe it as well. If they cannot reach it either, the target is *suspected*, and that is gossiped
  to all nodes.
- A live node learns that it is suspected from the next message that it receives, and refutes the suspicion
  with a higher incarnation number. Otherwise it is declared *dead* after a timeout, which gets shorter as
  more nodes suspect it.
- A node that receives no messages at all assumes first that the fault is its own, and waits longer before it
  suspects others.

In addition, each node sends heartbeats to a few successors on a ring. They send it an extra probe when its
next heartbeat is improbably late (φ accrual). The number and size of a node's messages do not depend on the
size of the cluster.

    ALIVE --a probe failed--> SUSPECT --not refuted in time--> DEAD
      ^----a higher incarnation, from the node itself-'---------'      LEFT: sent by the node itself, final
"""

import math
from collections.abc import Callable, Mapping
from typing import NamedTuple

import msgspec

from .config import DetectionConfig
from .loads import LoadTable
from .messages import MAX_COUNT, Ack, Heartbeat, Message, Nack, NodeHealth, Ping, PingRequest, Rumor
from .phi import PhiAccrual, deviations_of
from .rumors import Rumors
from .suspicion import LocalHealth, Suspicion
from .table import Chance, Peer, PeerTable

_MAX_LATE = 64
_MAX_RELAYS = 256
"""How many concurrent probes a node makes on behalf of other nodes."""


class OutgoingMessage(NamedTuple):
    """A message to send. It may get lost."""

    to: str
    address: str
    message: Message


class StateChange(NamedTuple):
    """A change in the state of a node. A state of None means that the node is not known."""

    id: str
    before: NodeHealth | None
    after: NodeHealth | None


class Statistics(msgspec.Struct):
    """Counters of one node's failure detection."""

    probes: int = 0
    failed: int = 0
    """Probes that neither the target nor a helper has answered with an `Ack`."""
    suspected: int = 0
    """Nodes that this node was the first to suspect."""
    died: int = 0
    """Suspected nodes that this node has declared dead."""
    refuted: int = 0
    """Suspicions against this node that it has refuted."""
    paused: int = 0
    """How often this node was paused for longer than one period."""


class _Probe(msgspec.Struct):
    target: str
    indirect_at: float
    until: float
    asked: int = 0
    nacks: set[str] = msgspec.field(default_factory=set)


class _Relay(NamedTuple):
    requester: str
    number: int
    until: float


class Gossip:
    """The state machine of the gossip protocol on one node.

    The driver calls `tick` at `next_at` or soon after, and `received` for each message. Both return the
    messages to send. `take_changes` returns the nodes whose state has changed.
    """

    def __init__(self, me: Peer, config: DetectionConfig, *, now: float, chance: Chance) -> None:
        self.me: Peer = me
        self.config: DetectionConfig = config
        self.health: LocalHealth = LocalHealth(config.max_health)
        self.statistics: Statistics = Statistics()
        self.table: PeerTable = PeerTable(me.id, chance)
        self.loads: LoadTable = LoadTable(me.id, config.max_loads)
        self._chance = chance
        self._rumors = Rumors(config.max_rumors)
        self._rumors.add(me.rumor())
        self._members = self.table.members
        self._registered: set[str] = set()
        """The members that the Store lists."""
        self._phis: dict[str, PhiAccrual] = {}
        self._suspicions: dict[str, Suspicion] = {}
        self._silent: dict[str, int] = {}
        """By target, how many consecutive probes got no message from either the target or a helper."""
        self._late: dict[int, str] = {}
        """The targets of unanswered probes, by probe number, so that a late `Ack` still counts."""
        self._gone: dict[str, float] = {}
        """When each node died or left, by id."""
        self._probes: dict[int, _Probe] = {}
        self._relays: dict[int, _Relay] = {}
        self._number = 0
        self._checked_at = -math.inf
        """When this node last probed the nodes whose heartbeats were overdue."""
        self._replan = False
        """Whether `next_at` must be recomputed, because a deadline was added or moved."""
        self._changes: list[StateChange] = []
        self._handlers: dict[type[Message], Callable[..., list[OutgoingMessage]]] = {
            Heartbeat: self._on_heartbeat,
            Ping: self._on_ping,
            Ack: self._on_ack,
            PingRequest: self._on_ping_request,
            Nack: self._on_nack,
        }
        # The first period begins at a random time, so that nodes that start together do not send together.
        self._period_at = now + config.period_s * self._chance(1000) / 1000
        self._deviations = deviations_of(config.phi)
        self.next_at: float = self._period_at
        """When `tick` is due."""

    def state(self, id_: str) -> NodeHealth | None:
        """Return the state of a node, or None if it is not known."""
        known = self._members.get(id_)
        return None if known is None else known.state

    def phi(self, id_: str, now: float) -> float | None:
        """Return φ of a node that sends its heartbeats to this node, or None for any other node."""
        phi = self._phis.get(id_)
        return None if phi is None else phi.phi(now)

    @property
    def watched(self) -> tuple[str, ...]:
        """The ids of the nodes that send their heartbeats to this node."""
        return tuple(self._phis)

    def take_changes(self) -> list[StateChange]:
        """Return the changes since the last call, in order."""
        changes = self._changes
        self._changes = []
        return changes

    def sync(self, members: Mapping[str, Peer | None]) -> None:
        """Apply membership changes from the Store, by node id. None means that the node has left.

        The Store decides who is a member. But nodes that it does not list stay known for as long as they
        respond, because this node may be cut off from the Store.
        """
        present = {id_: known for id_, known in members.items() if known is not None}
        self._registered.difference_update(members)
        self._registered.update(present)
        new = [known for id_, known in present.items() if id_ not in self._members and id_ != self.me.id]
        del new[max(0, self.config.max_members - len(self._members)) :]
        if new:
            self.table.fill(new)
            self._changes += [StateChange(known.id, None, known.state) for known in new]

    # Time.

    def tick(self, now: float) -> list[OutgoingMessage]:
        """Process all timeouts that are due at `now`, and return the messages to send."""
        if now < self.next_at or self.me.state is NodeHealth.LEFT:
            return []
        late_s = now - self.next_at
        if late_s > self.config.period_s:
            self._forgive_pause(late_s, now)
        out: list[OutgoingMessage] = []
        self._end_relays(now, out)
        self._end_probes(now, out)
        expired = [id_ for id_, suspicion in self._suspicions.items() if suspicion.until <= now]
        for id_ in expired:
            self.statistics.died += 1
            self._apply(self._rumor(id_, NodeHealth.DEAD), now)
        if now >= self._period_at:
            self._begin_period(now, out)
        self._probe_overdue(now, out)
        self._plan()
        return out

    def _plan(self) -> None:
        self._replan = False
        due = self._period_at
        for phi in self._phis.values():
            overdue_at = phi.reaches(self._deviations)
            if overdue_at > self._checked_at:
                due = min(due, overdue_at)
        for probe in self._probes.values():
            due = min(due, probe.until if probe.asked else probe.indirect_at)
        for relay in self._relays.values():
            due = min(due, relay.until)
        for suspicion in self._suspicions.values():
            due = min(due, suspicion.until)
        self.next_at = due

    def _forgive_pause(self, late_s: float, now: float) -> None:
        """Avoid blaming other nodes for a period in which this node was paused or its loop was blocked."""
        self.statistics.paused += 1
        self.health.worse()
        self._probes.clear()
        self._relays.clear()
        for phi in self._phis.values():
            phi.forgive(late_s, now)
        for suspicion in self._suspicions.values():
            suspicion.extend(late_s)
        self._period_at = now

    def _begin_period(self, now: float, out: list[OutgoingMessage]) -> None:
        period_s = self.config.period_s
        self._period_at += period_s * max(1, math.ceil((now - self._period_at) / period_s))
        self.loads.begin_period()
        self._watch_heartbeats(now)
        target = self.table.next()
        if target is not None:
            self._probe(target, now, out)
        # A probe counts as a heartbeat.
        out += [self._send(id_, Heartbeat) for id_ in self.table.after(self.config.watchers) if id_ != target]
        if self._gone:
            self._contact_dead(now, out)

    def _watch_heartbeats(self, now: float) -> None:
        """Track φ for the nodes that currently send their heartbeats to this node."""
        watched = self.table.before(self.config.watchers)
        if self._phis.keys() != set(watched):
            self._phis = {
                id_: self._phis.get(id_) or PhiAccrual(self.config.heartbeats, now) for id_ in watched
            }

    def _probe_overdue(self, now: float, out: list[OutgoingMessage]) -> None:
        """Probe the nodes whose heartbeats are overdue, and those whose last probe got no message at all."""
        self._checked_at = now
        overdue = [id_ for id_, phi in self._phis.items() if phi.reaches(self._deviations) <= now]
        silent = [id_ for id_ in self._silent if id_ not in overdue]
        for id_ in (*overdue, *silent):
            if self.state(id_) is NodeHealth.ALIVE:
                self._probe(id_, now, out)

    def _contact_dead(self, now: float, out: list[OutgoingMessage]) -> None:
        """Discard dead nodes that are no longer members, and occasionally contact another dead node.

        This lets the two halves of a partitioned cluster find each other again after they have declared each
        other dead.
        """
        for id_, since in list(self._gone.items()):
            if now - since >= self.config.forget_s and id_ not in self._registered:
                self._forget(id_)
        dead = [id_ for id_ in self._gone if self.state(id_) is NodeHealth.DEAD]
        if dead and not self._chance(4):
            out.append(self._send(dead[self._chance(len(dead))], Heartbeat))

    def _forget(self, id_: str) -> None:
        self._changes.append(StateChange(id_, self._members[id_].state, None))
        self.table.forget(id_)
        self.loads.drop(id_)
        self._rumors.drop((id_,))
        self._gone.pop(id_, None)

    # Probes.

    def _probe(self, target: str, now: float, out: list[OutgoingMessage]) -> None:
        if any(probe.target == target for probe in self._probes.values()):
            return
        config = self.config
        factor = self.health.factor
        self.statistics.probes += 1
        self._number += 1
        self._probes[self._number] = _Probe(
            target, now + config.timeout_s * factor, now + config.period_s * factor
        )
        out.append(self._send(target, Ping, self._number, target))

    def _end_probes(self, now: float, out: list[OutgoingMessage]) -> None:
        for number, probe in list(self._probes.items()):
            if not probe.asked and probe.indirect_at <= now:
                helpers = self.table.some(self.config.helpers, (probe.target,))
                probe.asked = len(helpers)
                out += [self._send(helper, PingRequest, number, probe.target) for helper in helpers]
                if helpers:
                    continue
                probe.until = now
            if probe.until <= now:
                del self._probes[number]
                self._probe_failed(number, probe, now)

    def _probe_failed(self, number: int, probe: _Probe, now: float) -> None:
        self.statistics.failed += 1
        known = self._members.get(probe.target)
        if known is None or known.state >= NodeHealth.DEAD:
            return
        if len(probe.nacks) * 2 < max(probe.asked, 1):
            self.health.worse()
        if not probe.nacks and known.state is NodeHealth.ALIVE:
            # Neither the target nor a helper has sent anything, so the fault may be on this node.
            silent = self._silent.get(probe.target, 0) + 1
            allowed = self.config.silent_probes if probe.asked else 1
            if silent <= allowed:
                self._silent[probe.target] = silent
                self._late[number] = probe.target
                if len(self._late) > _MAX_LATE:
                    del self._late[next(iter(self._late))]
                return
        self._silent.pop(probe.target, None)
        if known.state is NodeHealth.ALIVE:
            self.statistics.suspected += 1
        self._apply(self._rumor(probe.target, NodeHealth.SUSPECT), now)

    def _end_relays(self, now: float, out: list[OutgoingMessage]) -> None:
        for number, relay in list(self._relays.items()):
            if relay.until <= now:
                del self._relays[number]
                if relay.requester in self._members:
                    out.append(self._send(relay.requester, Nack, relay.number))

    # Messages.

    def received(self, message: Message, now: float) -> list[OutgoingMessage]:
        """Process a message, and return the messages to send in response."""
        if self.me.state is NodeHealth.LEFT or message.sender == self.me.id:
            return []
        for rumor in message.rumors:
            self._apply(rumor, now)
        for report in message.loads:
            if report.id in self._members:
                self.loads.update(report)
        known = self._members.get(message.sender)
        out = []
        if known is not None:
            out = self._handlers[type(message)](message, known, now)
        if self._replan:
            self._plan()
        return out

    def _on_heartbeat(self, heartbeat: Heartbeat, known: Peer, now: float) -> list[OutgoingMessage]:
        self._record_heartbeat(heartbeat.sender, now)
        if known.state is NodeHealth.ALIVE:
            return []
        # A sender that is suspected or declared dead must learn of that in order to refute it.
        return [self._send(heartbeat.sender, Heartbeat)]

    def _record_heartbeat(self, sender: str, now: float) -> None:
        phi = self._phis.get(sender)
        if phi is not None:
            phi.heartbeat(now)

    def _on_ping(self, ping: Ping, known: Peer, now: float) -> list[OutgoingMessage]:
        self._record_heartbeat(ping.sender, now)
        if ping.to != self.me.id:
            return []
        return [self._send(ping.sender, Ack, ping.number)]

    def _on_ack(self, ack: Ack, known: Peer, now: float) -> list[OutgoingMessage]:
        probe = self._probes.pop(ack.number, None)
        if probe is not None:
            self.health.better()
            self._silent.pop(probe.target, None)
            return []
        late_target = self._late.pop(ack.number, "")
        self._silent.pop(late_target, None)
        relay = self._relays.pop(ack.number, None)
        if relay is not None and relay.requester in self._members:
            return [self._send(relay.requester, Ack, relay.number)]
        return []

    def _on_ping_request(self, request: PingRequest, known: Peer, now: float) -> list[OutgoingMessage]:
        if len(self._relays) >= _MAX_RELAYS or request.target not in self._members:
            return [self._send(request.sender, Nack, request.number)]
        self._number += 1
        self._replan = True
        until = now + 0.8 * self.config.timeout_s
        self._relays[self._number] = _Relay(request.sender, request.number, until)
        return [self._send(request.target, Ping, self._number, request.target)]

    def _on_nack(self, nack: Nack, known: Peer, now: float) -> list[OutgoingMessage]:
        probe = self._probes.get(nack.number)
        if probe is not None:
            probe.nacks.add(nack.sender)
        return []

    def _send(self, to: str, kind: Callable[..., Message], *details: object) -> OutgoingMessage:
        known = self._members[to]
        first: list[Rumor] = []
        if kind is Ping:
            first.append(self.me.rumor())  # The target needs this node's address in order to respond.
        if known.state is not NodeHealth.ALIVE:
            first.append(known.rumor(self.me.id))
        rumors = self._rumors.take(self.config.repeats(self.table.living + 1), first)
        return OutgoingMessage(to, known.address, kind(self.me.id, self.loads.take(), rumors, *details))

    # Rumors.

    def _rumor(self, id_: str, state: NodeHealth) -> Rumor:
        return Rumor(id_, state, self._members[id_].incarnation, self.me.id)

    def _apply(self, rumor: Rumor, now: float) -> None:
        """Apply a rumor to the peer table, and pass it on if it is new information."""
        if rumor.state in {NodeHealth.SUSPECT, NodeHealth.DEAD} and rumor.incarnation >= MAX_COUNT:
            return  # Ignore a rumor that cannot be refuted because no higher incarnation exists.
        if rumor.id == self.me.id:
            self._refute(rumor)
            return
        known = self._members.get(rumor.id)
        if known is None:
            if (
                rumor.state is NodeHealth.ALIVE
                and rumor.address
                and len(self._members) < self.config.max_members
            ):
                known = Peer(rumor.id, rumor.name, rumor.address, rumor.state, rumor.incarnation)
                self.table.add(known)
                self._rumors.add(rumor)
                self._changes.append(StateChange(rumor.id, None, rumor.state))
        elif known.is_superseded_by(rumor):
            self._update(known, rumor, now)
        elif known.state is rumor.state is NodeHealth.SUSPECT and known.incarnation == rumor.incarnation:
            self._confirm(rumor)

    def _confirm(self, rumor: Rumor) -> None:
        if self._suspicions[rumor.id].confirm(rumor.by):
            self._rumors.add(rumor)
            self._replan = True

    def _update(self, known: Peer, rumor: Rumor, now: float) -> None:
        self.table.change(msgspec.structs.replace(known, state=rumor.state, incarnation=rumor.incarnation))
        self._rumors.add(rumor)
        self._suspicions.pop(known.id, None)
        self._gone.pop(known.id, None)
        if rumor.state is NodeHealth.SUSPECT:
            living = self.table.living + 1
            least_s, most_s = self.config.suspicion_s(living)
            # Neither the suspected node nor the node that first suspected it can confirm the suspicion.
            enough = max(0, min(self.config.confirmations, living - 2))
            self._suspicions[known.id] = Suspicion(
                rumor.by, now, least_s=least_s, most_s=most_s, enough=enough
            )
            self._replan = True
        elif rumor.state >= NodeHealth.DEAD:
            self._gone[known.id] = now
            self._silent.pop(known.id, None)
        if rumor.state is not known.state:
            self._changes.append(StateChange(known.id, known.state, rumor.state))

    def _refute(self, rumor: Rumor) -> None:
        """Refute a suspicion of this node by raising its incarnation, which only the node itself may do."""
        if (
            rumor.state not in {NodeHealth.SUSPECT, NodeHealth.DEAD}
            or rumor.incarnation < self.me.incarnation
        ):
            return
        self.me = msgspec.structs.replace(self.me, incarnation=rumor.incarnation + 1)
        self.statistics.refuted += 1
        self.health.worse()
        self._rumors.add(self.me.rumor())

    def leave(self) -> list[OutgoingMessage]:
        """Announce to a few nodes, which pass it on, that this node is leaving.

        This node sends nothing afterwards.
        """
        if self.me.state is NodeHealth.LEFT:
            return []
        self.me = msgspec.structs.replace(self.me, state=NodeHealth.LEFT)
        self._rumors.add(self.me.rumor())
        near = self.table.after(self.config.watchers)
        return [self._send(id_, Heartbeat) for id_ in (*near, *self.table.some(self.config.helpers, near))]
