"""The peers that a node knows, the ring of live peers, and the order in which to probe them. No I/O."""

from bisect import bisect_left, insort
from collections.abc import Callable, Container, Iterable
from zlib import crc32

import msgspec

from .messages import NodeHealth, Rumor

Chance = Callable[[int], int]
"""Returns a random integer in [0, bound), like `Entropy.randbelow`."""


class Peer(msgspec.Struct, frozen=True, gc=False):
    """A node and its last known state. Immutable, so that many tables in one process can share it."""

    id: str
    name: str
    address: str
    state: NodeHealth = NodeHealth.ALIVE
    incarnation: int = 0

    def rumor(self, by: str = "") -> Rumor:
        """Return this state as a rumor from the node `by`."""
        if self.state is NodeHealth.ALIVE:
            return Rumor(self.id, self.state, self.incarnation, "", self.name, self.address)
        return Rumor(self.id, self.state, self.incarnation, by)

    def is_superseded_by(self, rumor: Rumor) -> bool:
        """Return whether `rumor` replaces this state.

        Nodes that receive the same rumors converge on the same state, whatever the order.
        """
        if self.state is NodeHealth.LEFT or rumor.state is NodeHealth.LEFT:
            return self.state is not NodeHealth.LEFT
        return (self.incarnation, self.state) < (rumor.incarnation, rumor.state)


class PeerTable:
    """All nodes that the local node knows, except itself."""

    def __init__(self, me: str, chance: Chance) -> None:
        self._chance = chance
        self._me = (crc32(me.encode()), me)
        self._ring: list[tuple[int, str]] = []
        self._order: list[str] = []
        self._next = 0
        self.members: dict[str, Peer] = {}
        self.living: int = 0
        """How many of the peers are not known to have died or left."""

    def add(self, member: Peer) -> None:
        """Add a node that was not known."""
        self.members[member.id] = member
        self._order.append(member.id)
        if member.state < NodeHealth.DEAD:
            self._enter(member.id)

    def fill(self, members: Iterable[Peer]) -> None:
        """Add many live nodes that were not known. Faster than calling `add` for each."""
        new = list(members)
        self.members.update((member.id, member) for member in new)
        self._order += [member.id for member in new]
        self._ring += [(crc32(member.id.encode()), member.id) for member in new]
        self._ring.sort()
        self.living += len(new)

    def change(self, member: Peer) -> None:
        """Replace the state of a node."""
        before = self.members[member.id]
        self.members[member.id] = member
        if before.state < NodeHealth.DEAD <= member.state:
            self._leave(member.id)
        elif member.state < NodeHealth.DEAD <= before.state:
            self._enter(member.id)

    def forget(self, id_: str) -> None:
        """Remove a node."""
        if self.members.pop(id_).state < NodeHealth.DEAD:
            self._leave(id_)
        order = self._order
        at = self._order.index(id_)
        if at < self._next:  # Keep the nodes that were already probed in this round in front of `_next`.
            self._next -= 1
            order[at] = order[self._next]
            at = self._next
        order[at] = order[-1]
        order.pop()

    def _enter(self, id_: str) -> None:
        self.living += 1
        insort(self._ring, (crc32(id_.encode()), id_))

    def _leave(self, id_: str) -> None:
        self.living -= 1
        del self._ring[bisect_left(self._ring, (crc32(id_.encode()), id_))]

    def after(self, count: int) -> tuple[str, ...]:
        """Return up to `count` live nodes that follow the local node on the ring."""
        ring = self._ring
        start = bisect_left(self._ring, self._me)
        return tuple(ring[(start + step) % len(ring)][1] for step in range(min(count, len(ring))))

    def before(self, count: int) -> tuple[str, ...]:
        """Return up to `count` live nodes that precede the local node on the ring."""
        ring = self._ring
        start = bisect_left(self._ring, self._me)
        return tuple(ring[(start - step) % len(ring)][1] for step in range(1, min(count, len(ring)) + 1))

    def next(self) -> str | None:
        """Return the next live node to probe. Each node is returned once per round, in random order.

        This guarantees that a death is noticed within two rounds (SWIM, section 4.3).
        """
        order = self._order
        for _ in range(len(order)):
            if self._next >= len(order):
                self._next = 0
            # One step of a Fisher-Yates shuffle, so that no round begins by shuffling all nodes.
            at = self._next + self._chance(len(order) - self._next)
            id_ = order[at]
            order[at] = order[self._next]
            order[self._next] = id_
            self._next += 1
            if self.members[id_].state < NodeHealth.DEAD:
                return id_
        return None

    def some(self, count: int, excluded: Container[str]) -> list[str]:
        """Return up to `count` different random nodes that are alive and not in `excluded`."""
        ring = self._ring
        found = list[str]()
        if len(ring) <= 4 * count:
            left = [
                id_ for _, id_ in ring if id_ not in excluded and self.members[id_].state is NodeHealth.ALIVE
            ]
            while left and len(found) < count:
                found.append(left.pop(self._chance(len(left))))
            return found
        for _ in range(4 * count):
            id_ = ring[self._chance(len(ring))][1]
            if id_ not in excluded and id_ not in found and self.members[id_].state is NodeHealth.ALIVE:
                found.append(id_)
                if len(found) == count:
                    break
        return found
