"""`Synchronizer`: sends each peer what it lacks.

A node pushes its own writes at once, with all earlier changes that the peer lacks. In each round of
anti-entropy it also passes on other nodes' writes that the peer has lacked for a whole round. The peer
replies with the changed entries of its version vectors. Gossip carries a digest of those vectors, so idle
nodes need to ask each other only rarely.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from functools import partial

import msgspec

from ...errors import CoterieError, Outcome, Unavailable
from ...kernel import Runtime
from ...ports.background import Background, backoff_s, wait_at_most
from ..crdt import VersionVector, meet
from .contacts import Contacts
from .history import Change, Numbers
from .log import ReplicaLog
from .peers import Peer, Peers, View
from .placement import Placement
from .registry import Registry
from .roster import ReplicaState, describe_log, digest_of
from .storage import Storage
from .transfer import Transfers

__all__ = ["Synchronizer"]

_log = logging.getLogger("coterie.replication")
_BATCH_BYTES = 384 * 1024
_IDLE_ROUNDS = 10
_MAX_PAUSE_S = 2.0


class Push(msgspec.Struct, frozen=True, array_like=True):
    """The last `Report` of a log that the sender has, and changes that the receiver lacked by that report."""

    epoch: int
    revision: int
    changes: list[Change]
    sender_epoch: int = 0


class Report(msgspec.Struct, frozen=True, array_like=True):
    """The entries of a version vector that have risen; all of them if the `epoch` is new."""

    epoch: int
    """The log's writer. A new one means that the vector may have fallen: a restored disk, or a hand-off."""
    revision: int
    raised: Numbers
    complete: bool
    """See `Placement`."""
    refusal: str = ""


class Request(msgspec.Struct, frozen=True, array_like=True):
    sender: str
    logs: dict[str, Push]
    roster: int = 0

    @property
    def survey(self) -> bool:
        """Whether it only asks for reports."""
        return not any(push.changes for push in self.logs.values())


class Reply(msgspec.Struct, frozen=True, array_like=True):
    logs: dict[str, Report]
    roster: int
    time_ms: int


class Synchronizer:
    """Keeps the logs `names` of this node and of its peers the same."""

    def __init__(
        self, runtime: Runtime, storage: Storage, contacts: Contacts, registry: Registry, names: Iterable[str]
    ) -> None:
        roster, messenger = contacts.roster, contacts.messenger
        self.peers: Peers = contacts.peers
        self.holds: list[Callable[[str], Iterable[VersionVector]]] = []
        """Each returns further vectors that `stable` must respect for a log."""
        self.progress: asyncio.Event = asyncio.Event()
        """Wakes its waiters whenever a request to a peer has ended."""
        self._clock = runtime.ports.clock
        self._storage = storage
        self._contacts = contacts
        self._roster = roster
        self._messenger = messenger
        self._logs = {name: storage.log(name) for name in names}
        self._background = Background(runtime.ports.entropy.random)
        self._transfers = Transfers(messenger, self.log, self._background)
        self._rounds = 0
        self._recent: dict[str, VersionVector] = {}  # The vectors at the last round, and at the one before.
        self._overdue: dict[str, VersionVector] = {}
        partitions = [name for name in self._logs if "#" in name]
        self.placement: Placement = Placement(self.peers, storage, roster, registry, partitions)
        roster.on_dismissal = self.placement.distrust
        storage.on_write = self.peers.wake
        messenger.serve("sync", Request, self._answer)

    def log(self, name: str) -> ReplicaLog:
        """Return a log that another node has named. Raises `Unavailable` if this program has no such map."""
        if name not in self._logs:
            raise Unavailable(
                f"this node does not declare {describe_log(name):.120}", outcome=Outcome.NOT_APPLIED
            )
        return self._logs[name]

    def follow_roster(self) -> None:
        """Start to talk to new peers, stop for forgotten ones, and tell all of the change."""
        for peer in self.peers.follow_roster():
            self._background.run(f"replication to {peer.record.name}", partial(self._serve_peer, peer))
        self._messenger.channels.retain(peer.record.address for peer in self.peers.values())
        self.placement.follow_roster()

    def wake(self, *logs: str) -> None:
        """Send peers all that they lack of `logs`, by default of all logs, without waiting for a round."""
        for name in logs or self._logs:
            self._overdue[name] = self._recent[name] = self.log(name).seen.copy()
        for peer in self.peers.values():
            peer.retry.set()
        self.peers.wake()

    def digest(self) -> int:
        """Return a number that changes whenever one of this node's version vectors does."""
        return digest_of([(log.writer, log.revision) for log in self._logs.values()])

    def run_round(self, gossiped: Callable[[str], int]) -> None:
        """Begin a round of anti-entropy. `gossiped` returns the latest digest of the node with an id."""
        self._rounds += 1
        self._check_clock()
        self._transfers.expire()
        self._overdue = self._recent
        self._recent = {name: log.seen.copy() for name, log in self._logs.items() if log.seen}
        for peer in self.peers.values():
            digest, peer.digest = peer.digest, gossiped(peer.record.id)
            if digest != peer.digest or self._rounds % _IDLE_ROUNDS == 0 or any(self._owed(peer)):
                peer.survey = True
                peer.work.set()
        if self.placement.moving:
            self.peers.survey()
        for name, log in self._logs.items():
            self.is_current(name)
            if log.history.size:
                log.truncate(self.stable(name))
        self._storage.limit_history()

    def vectors(self, log: str) -> dict[str, VersionVector | None]:
        """Return the vector of every other node that holds a log or may hold it; None if it is unknown."""
        owners = self._roster.owners(log)
        return {
            name: peer.vector(log)
            for name, peer in self.peers.items()
            if peer.record.declares(log) and (name in owners or peer.vector(log) or not peer.reachable)
        }

    def stable(self, log: str) -> VersionVector:
        """Return the changes of a log that every replica has."""
        held = [vector for hold in self.holds for vector in hold(log)]
        return meet([self.log(log).seen, *(each or {} for each in self.vectors(log).values()), *held])

    def serves(self, name: str) -> bool:
        """Return whether this copy is the best choice for a read."""
        return self.is_current(name) and self.placement.is_complete(name)

    def is_current(self, name: str) -> bool:
        """Return whether this copy has caught up once with the peers that answer."""
        return self.peers.is_current(self.log(name))

    def handed_off(self, log: ReplicaLog) -> bool:
        """Return whether the log belongs to other nodes, which agree that it does, and have all of it."""
        owners = self.placement.successors(log.name)
        return bool(log.seen and owners and log.name not in self.placement.claimed) and all(
            # Two nodes with different rosters could each leave the log to the other.
            self.peers.agreed(name, log.name)
            and self.peers[name].reachable
            and not self.peers[name].lacks(log)
            for name in owners
        )

    async def settle(self, *, pushed: bool) -> None:
        """Wait until each peer has answered or failed and, if `pushed`, until the former lack nothing."""
        while any(
            not peer.failures and (peer.survey or not peer.reachable or (pushed and any(self._owed(peer))))
            for peer in self.peers.values()
        ):
            await wait_at_most(self.progress, 1)

    async def close(self) -> None:
        """Stop sending and merging. Idempotent."""
        await self._background.stop()

    def _owed(self, peer: Peer) -> Iterable[ReplicaLog]:
        name, holders = peer.record.name, self._roster.holders
        owed = (log for log in self._logs.values() if name in holders(log.name) and peer.lacks(log))
        return (log for log in owed if not self._roster.quarantined(self._roster.me, log.name))

    async def _serve_peer(self, peer: Peer) -> None:
        name = peer.record.name
        while self.peers.get(name) is peer:
            peer.work.clear()
            request = self._request(peer)
            if not request.logs:
                await peer.work.wait()
                continue
            peer.retry.clear()
            try:
                await self._exchange(peer, request)
            except CoterieError as error:
                if not peer.failures and peer.record.state is ReplicaState.ACTIVE:
                    _log.warning("the replica %s is unreachable, and will catch up later: %s", name, error)
                peer.reachable, peer.survey, peer.problem = False, True, error.message
                peer.failures += 1
            self.progress.set()
            self.progress.clear()
            if peer.failures:
                await asyncio.sleep(0.05)
                await wait_at_most(peer.retry, backoff_s(peer.failures, first_s=0.05, longest_s=_MAX_PAUSE_S))

    def _request(self, peer: Peer) -> Request:
        if peer.survey:
            views = ((name, peer.views.get(name) or View()) for name in self._logs)
            logs = {name: Push(view.epoch, view.revision, []) for name, view in views}
            return Request(self._roster.me, logs)
        logs, owed = {}, list(self._owed(peer))
        for log in owed:
            view = peer.views.get(log.name)
            if view is None or view.refusal:  # The next survey lifts this.
                continue
            own = {writer: log.seen.get(writer, 0) for writer in (log.writer, log.lent_writer)}
            overdue = self._overdue.get(log.name) or VersionVector()
            if view.seen.dominates(own) and view.seen.dominates(overdue):
                continue
            if (changes := log.changes_since(view.seen)) is not None:
                logs[log.name] = Push(view.epoch, view.revision, _batch(changes, len(owed)), log.writer)
                if sum(push.changes[-1].size for push in logs.values()) > _BATCH_BYTES:
                    break
            elif peer.transfer is None and not view.seen.dominates(meet([overdue, log.floor])):
                # A gap that is younger than a round will probably be filled from another node's history.
                sending = partial(self._send_state, peer, view, log)
                peer.transfer = self._background.run(f"sending the state of {log}", sending)
        return Request(self._roster.me, logs, self._roster.digest)

    async def _send_state(self, peer: Peer, view: View, log: ReplicaLog) -> None:
        try:
            if await self._transfers.send(log, peer.record, self._storage.new_writer()):
                peer.survey = True
            else:
                view.refusal = "it is receiving the state from another node"
        except CoterieError as error:
            view.refusal = peer.problem = error.message
        finally:
            peer.transfer = None
            peer.work.set()

    async def _exchange(self, peer: Peer, request: Request) -> None:
        revision, began = self._roster.revision, self._clock.monotonic()
        reply = await self._messenger.ask(peer.record, "sync", request, Reply)
        peer.contact_at = self._clock.time()
        peer.clock_offset_s = reply.time_ms / 1000 + (self._clock.monotonic() - began) / 2 - peer.contact_at
        peer.clock_origin_s = peer.contact_at + peer.clock_offset_s - self._clock.boottime()
        agreed, ask_again = reply.roster == self._roster.digest, False
        if not agreed:  # First: no write may count a confirmation but miss a claim that came before it.
            ask_again = await self._contacts.exchange_rosters(peer.record)
        for name in request.logs:
            if (report := reply.logs.get(name)) is None or self._roster.mismatched(peer.record, name):
                peer.views.pop(name, None)
                continue
            view = peer.views.get(name)
            if view is None or view.epoch != report.epoch:
                view = peer.views[name] = View(report.epoch)
                peer.survey = True  # It may have restarted with other types, which its roster shows.
                self._overdue[name] = self._recent[name] = self._logs[name].seen.copy()
            view.seen.join(report.raised)
            view.revision, view.refusal = report.revision, report.refusal
            view.complete, view.agreed_at = report.complete, revision if agreed else -1
            if report.refusal and report.refusal != peer.problem:
                _log.warning(
                    "%s refuses changes of %s: %s", peer.record.name, self._logs[name], report.refusal
                )
        if request.survey and revision == self._roster.revision:
            peer.survey = ask_again
        if peer.failures or not request.survey:
            peer.problem = max((report.refusal for report in reply.logs.values()), default="")
        peer.reachable, peer.failures = True, 0
        if request.survey:
            self._check_clock()

    def _check_clock(self) -> None:
        """Compare this machine's clock with those of the peers, once each has answered or failed."""
        peers = self.peers.values()
        if all(peer.reachable or peer.failures for peer in peers):
            self._messenger.clock.compare([peer.clock_origin_s for peer in peers if peer.reachable])

    async def _answer(self, request: Request) -> Reply:
        peer = self.peers.get(request.sender)
        if peer is not None and peer.failures:
            peer.retry.set()
        pushes = {self._logs[name]: push for name, push in request.logs.items() if name in self._logs}
        # Changes that were chosen for an earlier epoch may depend on some that this copy no longer has.
        taken = [log for log, push in pushes.items() if push.changes and push.epoch == log.writer]
        taken = [log for log in taken if not self._roster.quarantined(request.sender, log.name)]
        sender = peer if request.roster == self._roster.digest else None
        results = await asyncio.gather(*(self._take(sender, log, pushes[log]) for log in taken))
        if self.placement.claimed:  # A new holder relies on this node to remember its claim after a crash.
            await self._storage.save_roster(self._roster)
        refusals, reports = dict(zip(taken, results, strict=True)), {}
        for log, push in pushes.items():
            raised = log.raised_since(push.revision if push.epoch == log.writer else 0)
            complete = self.placement.is_complete(log.name)
            reports[log.name] = Report(log.writer, log.revision, raised, complete, refusals.get(log, ""))
        return Reply(reports, self._roster.digest, int(self._clock.time() * 1000))

    async def _take(self, peer: Peer | None, log: ReplicaLog, push: Push) -> str:
        """Apply pushed changes. Return why that has failed, if it has."""
        try:
            await log.apply(push.changes)
        except CoterieError as error:
            return error.message
        if peer is not None and (view := peer.views.get(log.name)) and view.epoch == push.sender_epoch:
            # Do not send them back.
            view.seen.join(dict(sorted(dot for change in push.changes for dot in change.dots)))
        return ""


def _batch(changes: Iterable[Change], logs: int) -> list[Change]:
    """Return the first changes that fill one log's share of a request; at least one."""
    batch, room = [], _BATCH_BYTES // logs
    for change in changes:
        batch.append(change)
        room -= change.size
        if room <= 0:
            break
    return batch
