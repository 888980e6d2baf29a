"""`Placement`: moves the partitions of maps with `replicas=N` so that quorums keep overlapping.

An owner *claims* a partition in its roster record, which makes it a *holder*. Its copy becomes *complete*
when it has caught up with the other holders, after they have learned of the claim. Only complete copies
answer reads. A former owner releases its claim when all owners are complete; a stopping one needs N - 1.

A write with `write=W` waits until at most N - W holders lack it, however many there are. So any N - W + 1
complete copies have it, even on nodes that disagree about the owners. Cassandra's pending ranges are similar.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

import msgspec

from ...errors import CoterieError
from ...ports.codec import ENCODER, record_decoder
from .directories import has_import
from .log import ReplicaLog
from .peers import Peers
from .registry import Registry
from .roster import ReplicaState, Roster, claims_of
from .storage import Storage

__all__ = ["Placement"]

_MOVE_S = 2.0
_read = record_decoder(tuple[set[str], set[str]], "the partitions of a replica")


class Placement:
    """This node's part in that, for the partitions `logs`."""

    def __init__(
        self, peers: Peers, storage: Storage, roster: Roster, registry: Registry, logs: list[str]
    ) -> None:
        self._peers, self._storage, self._roster, self._registry = peers, storage, roster, registry
        self._logs = logs
        self._saving = asyncio.Lock()
        self._changed = asyncio.Event()
        claimed, complete = _read(storage.meta.get("partitions") or ENCODER.encode(((), ())))
        self.claimed: set[str] = claimed.intersection(logs)
        self._complete = complete.intersection(logs)

    @property
    def moving(self) -> list[str]:
        """The partitions that this node is taking over or handing off."""
        return [name for name in sorted(self.claimed) if not (self.is_complete(name) and self._owns(name))]

    @property
    def is_known(self) -> bool:
        """Whether the holders know that this node runs. Otherwise no read would look here for hints."""
        views = (peer.views.get(name) for peer in self._peers.values() for name in self._logs)
        return bool(self._complete) or any(view and view.complete for view in views)

    @property
    def awaits_release(self) -> bool:
        """Whether a former owner that answers still claims one of this node's partitions."""
        holders, owners = self._roster.holders, self._roster.owners
        return any(len(holders(name)) > len(owners(name)) and self._can_move(name) for name in self.claimed)

    def _owns(self, name: str) -> bool:
        return self._roster.me in self._roster.owners(name)

    def _claim(self) -> None:
        """Claim the partitions that this node owns, and publish its claims if they have changed."""
        self.claimed.update(filter(self._owns, self._logs))
        me = self._roster.records[self._roster.me]
        if me.claims != (claims := claims_of(self.claimed)):
            self._roster.announce(msgspec.structs.replace(me, claims=claims))

    def follow_roster(self) -> None:
        """React to a change of the roster."""
        self._claim()
        self._changed.set()

    async def run(self) -> None:
        """Hurry after each change of the roster: until a move has ended, quorums need one more node."""
        while True:
            await self._changed.wait()
            self._changed.clear()
            await self.move(_MOVE_S)

    async def move(self, timeout_s: float) -> None:
        """Try to finish the moves between nodes that answer. Rounds of anti-entropy finish slow ones."""
        pause_s = 0.01
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while any(map(self._can_move, self.moving)):
                    self._peers.survey()
                    await asyncio.sleep(pause_s := pause_s * 2)
                    await self.release()

    def _can_move(self, name: str) -> bool:
        nodes = self._roster.holders(name) if self._owns(name) else self.successors(name)
        return bool(nodes) and all(map(self._answers, nodes))

    def _answers(self, node: str) -> bool:
        return not self._peers.is_failing(node)

    def _enough(self, name: str) -> int:
        """Return how many complete copies together have every write with a quorum."""
        return max(1, self._roster.replicas(name) - 1)

    def successors(self, name: str) -> tuple[str, ...]:
        """Return the owners that must have a partition before this node gives it up.

        A stopping node skips an owner that is down. If it kept its claim, writes would wait for both.
        """
        roster = self._roster
        if roster.records[roster.me].state is not ReplicaState.ACTIVE and name in self._logs:
            running = tuple(filter(self._answers, roster.owners(name)))
            if len(running) >= self._enough(name):
                return running
        return roster.owners(name)

    def distrust(self) -> None:
        """Catch up again before the next read, because writers have not been counting this node."""
        self._complete.clear()

    def is_complete(self, name: str) -> bool:
        """Return whether this copy of a log may answer reads. One that is on every node always may."""
        if name in self.claimed and name not in self._complete and self._has_caught_up(name):
            self._complete.add(name)
        return name in self._complete or "#" not in name

    def _has_caught_up(self, name: str) -> bool:
        roster, log = self._roster, self._storage.log(name)
        if not self._owns(name):
            return False
        views = [self._peers.agreed(each, name) for each in roster.holders(name) if each != roster.me]
        merged = [view for view in views if view and log.seen.dominates(view.seen)]
        sources = sum(view.complete for view in merged)
        if len(merged) < len(views):
            return sources >= self._enough(name) and self._peers.is_current(log)
        if sources:
            return True
        # The partition looks new. But a replica that this node has never met may have it.
        revision, earlier = roster.revision, self._registry.earlier
        if not has_import(self._storage):  # A backup stands in for the replicas that it was taken from.
            roster.merge(earlier or ())
        return earlier is not None and revision == roster.revision and self._peers.is_current(log)

    async def release(self) -> None:
        """Give up the claims that the owners have taken over, and save the claims and the roster."""
        with suppress(CoterieError):  # A node with a full disk keeps its claims.
            async with self._saving:
                await self._storage.save_roster(self._roster)
                released = [name for name in self.moving if self._is_taken_over(self._storage.log(name))]
                self._complete.difference_update(released)
                if self._logs or "partitions" in self._storage.meta:
                    saved = sorted(self.claimed), sorted(self._complete)
                    await self._storage.put_meta("partitions", ENCODER.encode(saved))
                # Only now: after a crash, no copy may be complete that writers have stopped counting.
                self.claimed.difference_update(name for name in released if name not in self._complete)
                self._claim()

    def _is_taken_over(self, log: ReplicaLog) -> bool:
        views = [self._peers.agreed(each, log.name) for each in self.successors(log.name)]
        if not log.seen and log.name not in self._complete:
            return not self._owns(log.name)
        # With too few owners, this copy may be the only one of a write with a quorum.
        needed = log.seen if len(views) < self._enough(log.name) else {}
        return bool(views) and all(view and view.complete and view.seen.dominates(needed) for view in views)
