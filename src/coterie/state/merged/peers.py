"""`Peers`: the other nodes that keep replicas, and what each has reported of its copies."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from ..crdt import VersionVector
from .log import ReplicaLog
from .roster import Replica, ReplicaState, Roster

__all__ = ["Peer", "Peers", "View"]


@dataclass(slots=True)
class View:
    """What is known of a peer's copy of a log."""

    epoch: int = 0
    revision: int = 0
    seen: VersionVector = field(default_factory=VersionVector)
    complete: bool = False
    agreed_at: int = -1
    """The revision of this node's roster that the peer shared when it last reported."""
    level_at: int = -1
    """The revision of this node's log at which the peer had all of it."""
    refusal: str = ""


@dataclass(slots=True)
class Peer:
    """Another node that keeps replicas."""

    record: Replica
    reachable: bool = False
    failures: int = 0
    """How many requests in a row have failed."""
    problem: str = ""
    contact_at: float | None = None
    """When it last answered, in seconds since 1970."""
    clock_offset_s: float | None = None
    """How far its clock is ahead of this node's."""
    clock_origin_s: float = 0
    """See `CheckedClock`."""
    views: dict[str, View] = field(default_factory=dict[str, View])
    survey: bool = True
    """Whether the next request asks for all its version vectors."""
    digest: int = 0
    work: asyncio.Event = field(default_factory=asyncio.Event)
    retry: asyncio.Event = field(default_factory=asyncio.Event)
    transfer: asyncio.Task[None] | None = None

    def vector(self, log: str) -> VersionVector | None:
        """Return what it has durably stored of a log, as far as this node knows; None if it has not said."""
        return self.views[log].seen if log in self.views else None

    def lacks(self, log: ReplicaLog) -> bool:
        """Return whether this node has changes that the peer has not confirmed."""
        view = self.views.get(log.name)
        if view is None:
            return bool(log.seen)
        if view.level_at != log.revision and view.seen.dominates(log.raised_since(view.level_at)):
            view.level_at = log.revision
        return view.level_at != log.revision


class Peers(Mapping[str, Peer]):
    """By name. A mere caller has none."""

    def __init__(self, roster: Roster) -> None:
        self._roster = roster
        self._peers: dict[str, Peer] = {}
        self._caught_up: dict[str, int] = {}  # The epoch in which a log has caught up.

    def __getitem__(self, name: str) -> Peer:
        return self._peers[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._peers)

    def __len__(self) -> int:
        return len(self._peers)

    def follow_roster(self) -> list[Peer]:
        """Drop forgotten peers, and wake the others to tell them of the change. Return the new ones."""
        known, self._peers = self._peers, {}
        for name, record in self._roster.records.items():
            if name != self._roster.me and record.state is not ReplicaState.FORGOTTEN:
                peer = self._peers[name] = known.get(name) or Peer(record)
                peer.record, peer.survey = record, True
        for peer in known.values():
            peer.retry.set()
            peer.work.set()
        return [peer for name, peer in self._peers.items() if name not in known]

    def wake(self) -> None:
        """Make each peer's task look for something to send."""
        for peer in self._peers.values():
            peer.work.set()

    def survey(self) -> None:
        """Ask all peers for their version vectors."""
        for peer in self._peers.values():
            peer.survey = True
        self.wake()

    def is_failing(self, name: str) -> bool:
        """Return whether the last request to a node has failed."""
        return name in self._peers and self._peers[name].failures > 0

    def agreed(self, node: str, log: str) -> View | None:
        """Return a peer's last report of a log, if the peer had this node's current roster at the time."""
        view = self._peers[node].views.get(log) if node in self._peers else None
        return view if view and view.agreed_at == self._roster.revision else None

    def is_current(self, log: ReplicaLog) -> bool:
        """Return whether this node's copy of a log has caught up once with the peers that answer."""
        name = log.name
        if self._roster.me not in self._roster.holders(name):
            self._caught_up.pop(name, None)
        elif self._caught_up.get(name) != log.writer:
            peers = [peer for peer in self._peers.values() if not peer.failures]
            peers = [peer for peer in peers if not self._roster.quarantined(peer.record.name, name)]
            if all(peer.reachable and log.seen.dominates(peer.vector(name) or {}) for peer in peers):
                self._caught_up[name] = log.writer
        return self._caught_up.get(name) == log.writer
