"""`ReplicaGossip`: lets nodes converge while the engine is away. While it answers, they exchange no data.

Once a second, a node that is cut off trades with one random peer: first the records of the Log that the other
lacks, and then its tail. So news reaches N nodes in about log N rounds (Demers et al., 1987).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

import msgspec

from coterie._core.cluster.membership.block import MembershipBlock
from coterie._core.codec.records import record_decoder
from coterie._core.codec.values import ENCODER
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.log import Stored
from coterie.errors import CoterieError

from .changes import Numbers, ReplicaChange, batch_of
from .follower import ReplicaFollower
from .logged import LogPosition
from .messenger import COPIES, Contact, Messenger
from .replica import Replica
from .storage import Storage

__all__ = ["PEERS", "ReplicaGossip", "read_contacts"]

PEERS = "peers"
"""The entry of `Storage.meta` with the node itself, and some of its peers."""
_MAX_REMEMBERED = 32
_GREETED = 3
_GREETING_S = 1.0
_MAX_EXCHANGES = 20
_RECORD_BYTES = 256 * 1024

read_contacts: Callable[[bytes], list[Contact]] = record_decoder(list[Contact], "the peers of a node")


class News(msgspec.Struct, frozen=True, array_like=True):
    """What a node has of a log; and what the receiver lacked when it last said what it has."""

    position: LogPosition
    ahead: Numbers
    """The last dots of its tail."""
    after: LogPosition = LogPosition()
    records: list[Stored] = []
    changes: list[ReplicaChange] = []


class ReplicaGossip:
    """Remembers some peers on the disk, since a node that starts without the engine knows no members."""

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
        """The most recently seen peer comes last."""
        self._note(read_contacts(storage.meta[PEERS]) if PEERS in storage.meta else ())
        messenger.serve("gossip", tuple[Contact, dict[str, News]], self._answer)

    def members(self) -> list[Contact]:
        """Return the other members that keep copies."""
        members, me = self._membership.view.members.values(), self._runtime.name
        return [Contact(each.name, each.address) for each in members if COPIES.of(each) and each.name != me]

    def peers(self) -> list[Contact]:
        """Return the `members`, and nodes that were members recently. Those may only have lost the engine."""
        return list((self._remembered | {each.name: each for each in self.members()}).values())

    async def greet(self) -> None:
        """Remember some members, and have a few of them remember this node.

        The engine tells them of it a moment later, and may be gone by then. One that restarted at another
        address would neither know a peer nor be found by any.
        """

        async def tell(peer: Contact) -> None:
            with suppress(CoterieError):
                await self._messenger.ask(peer, "gossip", (self._me, {}), dict[str, News], _GREETING_S)

        await self.remember()
        known = [each for each in self.members() if each.name in self._remembered]
        await asyncio.gather(*map(tell, known[-_GREETED:]))

    async def remember(self) -> None:
        """Note some of the members on the disk."""
        members = self.members()
        known = [each for each in members if each.name in self._remembered]
        new = [each for each in members if each.name not in self._remembered]
        while new and len(known) < _MAX_REMEMBERED:
            known.append(new.pop(self._runtime.ports.entropy.randbelow(len(new))))
        await self._keep(known)

    @property
    def _me(self) -> Contact:
        return Contact(self._runtime.name, self._runtime.address)

    async def _keep(self, contacts: Iterable[Contact]) -> None:
        self._note(contacts)
        with suppress(CoterieError):  # A node with a full disk still serves reads.
            await self._storage.put_meta(PEERS, ENCODER.encode([self._me, *self._remembered.values()]))

    def _note(self, contacts: Iterable[Contact]) -> None:
        latest = {each.name: each for each in contacts if each.name != self._runtime.name}
        earlier = [each for each in self._remembered.values() if each.name not in latest]
        self._remembered = {each.name: each for each in [*earlier, *latest.values()][-_MAX_REMEMBERED:]}

    @property
    def is_needed(self) -> bool:
        """Whether this node is cut off from the engine."""
        return not self._membership.joined or any(each.is_cut_off for each in self._followers.values())

    async def trade(self) -> None:
        """Trade with a random peer until neither has news for the other. Members are the likelier choice."""
        if not (peers := self.peers() + 3 * self.members()):
            return
        peer = peers[self._runtime.ports.entropy.randbelow(len(peers))]
        ours = self._news(dict.fromkeys(self._followers))
        with suppress(CoterieError):
            for _ in range(_MAX_EXCHANGES):
                theirs = await self._messenger.ask(peer, "gossip", (self._me, ours), dict[str, News])
                ours = await self._take(theirs)
                if not any(each.records or each.changes for each in (*ours.values(), *theirs.values())):
                    break

    async def _answer(self, request: tuple[Contact, dict[str, News]]) -> dict[str, News]:
        peer, kept = request[0], self._storage.meta.get(PEERS)
        if kept is None or peer not in read_contacts(kept):
            await self._keep([peer])
        return await self._take(request[1])

    async def _take(self, theirs: Mapping[str, News]) -> dict[str, News]:
        """Apply what a peer has sent, and return the reply."""
        shared = {log: news for log, news in theirs.items() if log in self._followers}
        for log, news in shared.items():
            follower = self._followers[log]
            with suppress(CoterieError):  # The other logs go on.
                follower.replica.take(news.after, news.records, follower.codec)
                # A tail fits only behind the same records.
                if news.changes and follower.replica.since(news.position) is not None:
                    await follower.replica.adopt(follower.replica.logged.generation, news.changes)
        return self._news(shared)

    def _news(self, theirs: Mapping[str, News | None]) -> dict[str, News]:
        news, room = dict[str, News](), _RECORD_BYTES
        for log, other in theirs.items():
            replica, records, changes = self._followers[log].replica, list[Stored](), list[ReplicaChange]()
            if other is not None and (lacked := replica.since(other.position)) is not None:
                for stored in lacked:
                    if room > 0:
                        records.append(stored)
                        room -= len(stored.record.value)
                if room > 0:
                    ahead = other.ahead
                    changes = batch_of(e for e in replica.undelivered() if e.dot[1] > ahead.get(e.dot[0], 0))
                    room -= sum(each.size for each in changes)
            after = LogPosition() if other is None else other.position
            news[log] = News(replica.logged.head.position, replica.view.ahead, after, records, changes)
        return news
