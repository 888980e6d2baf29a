"""Which nodes have died, and which nodes have taken their places. No I/O."""

from collections import deque
from collections.abc import Collection, Iterable
from dataclasses import dataclass

import msgspec

from coterie._core.cluster.members import EventKind, ExternalWorker, Member, MemberEvent, MemberState
from coterie._core.ranges import DAY_S

DEATHS_S = 900.0
"""How long a death is recent, so that the doctor reports it."""
_MAX_REMEMBERED = 200


class Death(msgspec.Struct, frozen=True):
    """A node that left the cluster without draining."""

    id: str
    name: str
    ago_s: float
    address: str = ""
    worker: ExternalWorker | None = None
    successor: str = ""
    """The name of the node that has replaced it, if any."""


class MissingNode(msgspec.Struct, frozen=True):
    """A node that has died within the last day, and that no node has replaced."""

    member: Member
    ago_s: float


@dataclass
class _Loss:
    member: Member
    noticed: float
    """On the monotonic clock."""
    noticed_at: float
    """In seconds since 1970, to compare with `Member.started`."""
    successor: Member | None = None


class DeathLog:
    """The deaths that one node has seen.

    A dead node is replaced by one of the same name, or by a newcomer that serves the same queues.
    """

    def __init__(self, lease_s: float) -> None:
        self._lease_s = lease_s
        self._losses: deque[_Loss] = deque(maxlen=_MAX_REMEMBERED)
        self._departed: deque[str] = deque(maxlen=_MAX_REMEMBERED)

    def follow(self, event: MemberEvent, members: Collection[Member], *, now: float, time: float) -> None:
        """Take note of a change of `members`. `now` is monotonic, and `time` is in seconds since 1970."""
        member = event.member
        if event.kind is EventKind.LEFT:
            self._departed.append(member.label)
            if member.state is MemberState.SERVING:
                self._losses.append(_Loss(member, now, time))
        for loss in self._losses:
            if loss.successor is None:
                loss.successor = self._successor_of(loss, members)

    def _successor_of(self, loss: _Loss, members: Collection[Member]) -> Member | None:
        for member in members:
            if member.label == loss.member.label:
                return member
        taken = {each.successor.id for each in self._losses if each.successor is not None}
        return next(
            (each for each in members if each.id not in taken and self._may_replace(loss, each)), None
        )

    def _may_replace(self, loss: _Loss, member: Member) -> bool:
        dead = loss.member
        if member.state is not MemberState.SERVING or member.label in self._departed:
            return False
        if _queues_of(member) != _queues_of(dead):
            return False
        # A death is noticed up to a lease late. But nodes that started together do not replace each other.
        earliest = max(loss.noticed_at - self._lease_s, dead.started + self._lease_s)
        return member.started >= min(earliest, loss.noticed_at)

    def recent(self, now: float) -> list[Death]:
        """Return the deaths of the last `DEATHS_S`."""
        return [_death_of(loss, now) for loss in self._losses if now - loss.noticed < DEATHS_S]

    def missing(self, now: float) -> list[MissingNode]:
        """Return the dead nodes that have not been replaced."""
        return [
            MissingNode(msgspec.structs.replace(loss.member, announced={}), now - loss.noticed)
            for loss in self._losses
            if loss.successor is None and now - loss.noticed < DAY_S
        ]


def _queues_of(member: Member) -> tuple[set[str], set[str] | None]:
    return set(member.queues), None if member.worker is None else set(member.worker.queues)


def _death_of(loss: _Loss, now: float) -> Death:
    dead = loss.member
    successor = "" if loss.successor is None else loss.successor.label
    return Death(dead.id, dead.label, now - loss.noticed, dead.address, dead.worker, successor)


def successors(deaths: Iterable[Death], members: Iterable[Member]) -> dict[str, str]:
    """Return who has replaced each dead node, by its id, from the reports of all nodes."""
    running = {member.label for member in members}
    found = {}
    for death in deaths:
        if death.name in running:
            found[death.id] = death.name
        elif death.successor:
            found[death.id] = death.successor
    return found
