"""Anti-entropy between nodes, which lets replicas converge while the engine is unreachable.

Once a second, a node that is cut off from the engine syncs with one random peer. Each sends the Log records
that the other lacks, and then its undelivered changes. So a change reaches N nodes in about log N rounds
(Demers et al., 1987). While all nodes reach the engine, they exchange no data.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

import msgspec

from coterie._core.cluster.membership.block import MembershipBlock
from coterie._core.codec.hooks import ENCODER
from coterie._core.codec.records import record_decoder
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.log import Stored
from coterie.errors import CoterieError

from ..persistence.follower import ReplicaFollower
from ..persistence.storage import Storage
from ..state.changes import Numbers, ReplicaChange, batch_of
from ..state.log_state import LogPosition
from ..state.replica import Replica
from .messenger import COPIES, Contact, Messenger

PEERS = "peers"
"""The key in `Storage.meta` under which a node saves its own address and those of some peers."""
_MAX_REMEMBERED = 32
_GREETED = 3
_GREETING_S = 1.0
_MAX_EXCHANGES = 20
_RECORD_BYTES = 256 * 1024

read_contacts: Callable[[bytes], list[Contact]] = record_decoder(list[Contact], "the peers of a node")


class GossipMessage(msgspec.Struct, frozen=True, array_like=True):
    """A gossip message for one log: the sender's progress, and the data that the receiver lacks."""

    position: LogPosition
    ahead: Numbers
    """The highest update number of each writer among the sender's undelivered changes."""
    after: LogPosition = LogPosition()
    """The Log position that `records` follow."""
    records: list[Stored] = []
    changes: list[ReplicaChange] = []


class ReplicaGossip:
    """Exchanges changes with peers while the engine is unreachable.

    Some peer addresses are saved on disk, since a node that starts without the engine knows no members.
    """

    def __init__(
        self,
        runtime: Runtime,
        messenger: Messenger,
        storage: Storage[Replica],
        followers: Mapping[str, ReplicaFollower],
    ) -> None:
        self._runtime = runtime
        self._messenger = messenger
        self._storage = storage
        self._followers = followers
        self._membership = runtime.block(MembershipBlock).membership
        self._remembered: dict[str, Contact] = {}
        """The saved peers by name, with the most recently seen peer last."""
        self._mark_seen(read_contacts(storage.meta[PEERS]) if PEERS in storage.meta else ())
        messenger.serve("gossip", tuple[Contact, dict[str, GossipMessage]], self._answer)

    def members(self) -> list[Contact]:
        """Return the other cluster members that hold replicas."""
        members = self._membership.view.members.values()
        me = self._runtime.name
        return [Contact(each.name, each.address) for each in members if COPIES.of(each) and each.name != me]

    def peers(self) -> list[Contact]:
        """Return the current members and the recent ones, which may merely be cut off from the engine."""
        return list((self._remembered | {each.name: each for each in self.members()}).values())

    async def greet(self) -> None:
        """Save the addresses of some members, and have a few of them save this node's address.

        The engine may fail before it has announced this node. Without the greeting, a node that restarted at
        a new address would then neither know a peer nor be found by one.
        """

        async def notify(peer: Contact) -> None:
            with suppress(CoterieError):
                await self._messenger.ask(
                    peer, "gossip", (self._me, {}), dict[str, GossipMessage], _GREETING_S
                )

        await self.remember()
        known = [each for each in self.members() if each.name in self._remembered]
        await asyncio.gather(*map(notify, known[-_GREETED:]))

    async def remember(self) -> None:
        """Save the addresses of up to `_MAX_REMEMBERED` members on disk."""
        members = self.members()
        known = [each for each in members if each.name in self._remembered]
        new = [each for each in members if each.name not in self._remembered]
        while new and len(known) < _MAX_REMEMBERED:
            known.append(new.pop(self._runtime.ports.entropy.randbelow(len(new))))
        await self._save_peers(known)

    @property
    def _me(self) -> Contact:
        return Contact(self._runtime.name, self._runtime.address)

    async def _save_peers(self, contacts: Iterable[Contact]) -> None:
        self._mark_seen(contacts)
        with suppress(CoterieError):  # A node with a full disk still serves reads.
            await self._storage.put_meta(PEERS, ENCODER.encode([self._me, *self._remembered.values()]))

    def _mark_seen(self, contacts: Iterable[Contact]) -> None:
        latest = {each.name: each for each in contacts if each.name != self._runtime.name}
        earlier = [each for each in self._remembered.values() if each.name not in latest]
        self._remembered = {each.name: each for each in [*earlier, *latest.values()][-_MAX_REMEMBERED:]}

    @property
    def is_needed(self) -> bool:
        """Whether this node is cut off from the engine."""
        return not self._membership.joined or any(each.is_cut_off for each in self._followers.values())

    async def exchange(self) -> None:
        """Exchange missing changes with a random peer (anti-entropy). Current members are preferred."""
        peers = self.peers() + 3 * self.members()
        if not peers:
            return
        peer = peers[self._runtime.ports.entropy.randbelow(len(peers))]
        ours = self._messages_for(dict.fromkeys(self._followers))
        with suppress(CoterieError):
            for _ in range(_MAX_EXCHANGES):
                theirs = await self._messenger.ask(peer, "gossip", (self._me, ours), dict[str, GossipMessage])
                ours = await self._receive(theirs)
                if not any(each.records or each.changes for each in (*ours.values(), *theirs.values())):
                    break

    async def _answer(self, request: tuple[Contact, dict[str, GossipMessage]]) -> dict[str, GossipMessage]:
        peer = request[0]
        kept = self._storage.meta.get(PEERS)
        if kept is None or peer not in read_contacts(kept):
            await self._save_peers([peer])
        return await self._receive(request[1])

    async def _receive(self, theirs: Mapping[str, GossipMessage]) -> dict[str, GossipMessage]:
        """Apply what a peer has sent, and return the reply."""
        shared = {log: message for log, message in theirs.items() if log in self._followers}
        for log, message in shared.items():
            follower = self._followers[log]
            with suppress(CoterieError):  # The other logs go on.
                follower.replica.take(message.after, message.records, follower.codec)
                # The peer's undelivered changes apply only if this node has the peer's Log records.
                if message.changes and follower.replica.since(message.position) is not None:
                    await follower.replica.adopt(follower.replica.logged.generation, message.changes)
        return self._messages_for(shared)

    def _messages_for(self, theirs: Mapping[str, GossipMessage | None]) -> dict[str, GossipMessage]:
        messages = dict[str, GossipMessage]()
        room = _RECORD_BYTES
        for log, other in theirs.items():
            replica = self._followers[log].replica
            records = list[Stored]()
            changes = list[ReplicaChange]()
            lacked = None if other is None else replica.since(other.position)
            if other is not None and lacked is not None:
                for stored in lacked:
                    if room > 0:
                        records.append(stored)
                        room -= len(stored.record.value)
                if room > 0:
                    ahead = other.ahead
                    changes = batch_of(e for e in replica.undelivered() if e.dot[1] > ahead.get(e.dot[0], 0))
                    room -= sum(each.size for each in changes)
            after = LogPosition() if other is None else other.position
            messages[log] = GossipMessage(
                replica.logged.head.position, replica.view.ahead, after, records, changes
            )
        return messages
