"""Detects actors that wait for each other, across nodes, and fails one call of each deadlock."""

import asyncio
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple, NoReturn

from coterie._core.cluster.members import Member
from coterie._core.cluster.membership.block import MembershipBlock
from coterie._core.cluster.node_requests import NodeRequest
from coterie._core.kernel.runtime import Runtime
from coterie.errors import CallCycle, CoterieError

from .mailbox import Mailbox
from .turns import Turn


class MailboxWait(NamedTuple):
    """An edge of the wait-for graph: a message that waits for a busy actor. Fields hold `Turn.label`s."""

    message: str
    callers: tuple[str, ...]
    """The turns that wait for the message, outermost first."""
    holder: str
    """The turn that the message waits for."""

    @property
    def rank(self) -> tuple[bool, str]:
        """The sort key for choosing a deadlock's victim: the message with the highest rank fails.

        A duplicate of a running message ranks lowest.
        """
        return self.message != self.holder, self.message


_WAITS = NodeRequest[None, list[MailboxWait]]("actor_waits")
_SUSPECT_AFTER_S = 0.1
_REQUEST_TIMEOUT_S = 0.5
_MAX_REPORTED = 1000


class DeadlockDetector:
    """Searches the wait-for graph of all nodes for cycles, but only while a call between actors is stuck."""

    def __init__(self, runtime: Runtime) -> None:
        self._waiting: dict[Turn, Mailbox] = {}
        """The messages from other actors that are in a mailbox, oldest first."""
        self._runtime = runtime
        self._needed = asyncio.Event()
        _WAITS.answer(runtime, lambda _: self._waits())

    async def wait(self, turn: Turn, mailbox: Mailbox) -> None:
        """Like `mailbox.wait`, for a message from another actor. Raises `CallCycle` for a deadlock."""
        if mailbox.holder is not None:
            for _, error in _find_victims([MailboxWait(turn.label, turn.callers, mailbox.holder.label)]):
                turn.actor.resources.count("cycle")
                raise error
        self._waiting[turn] = mailbox
        self._needed.set()
        try:
            await mailbox.wait(turn)
        finally:
            del self._waiting[turn]

    async def run(self) -> NoReturn:
        """Refuse one message of each deadlock, until cancelled."""
        while True:
            await self._needed.wait()
            oldest = next(iter(self._waiting), None)
            await asyncio.sleep(_SUSPECT_AFTER_S)
            if oldest in self._waiting:
                await self._detect()
            if not self._waiting:
                self._needed.clear()

    async def _detect(self) -> None:
        members = self._runtime.block(MembershipBlock).members
        others = (each for each in members if each.id != self._runtime.id)
        responses = await asyncio.gather(*map(self._fetch_waits, others))
        waits = self._waits()
        for remote_waits in responses:
            waits += remote_waits
        victims = dict(_find_victims(waits))
        for turn, mailbox in self._waiting.items():
            if turn.label in victims:
                turn.actor.resources.count("cycle")
                mailbox.refuse(turn, victims[turn.label])

    async def _fetch_waits(self, member: Member) -> list[MailboxWait]:
        try:
            return await _WAITS.ask_member(self._runtime, member, None, timeout_s=_REQUEST_TIMEOUT_S)
        except CoterieError:
            return []  # The deadlines of the calls end a deadlock that involves this node.

    def _waits(self) -> list[MailboxWait]:
        return [
            MailboxWait(turn.label, turn.callers, mailbox.holder.label)
            for turn, mailbox in islice(self._waiting.items(), _MAX_REPORTED)
            if mailbox.holder is not None and mailbox.holder is not turn
        ]


def _find_victims(waits: Sequence[MailboxWait]) -> Iterator[tuple[str, CallCycle]]:
    """Yield the label of the victim of each deadlock, with its error. All nodes choose the same victims."""
    blocking = defaultdict(list)
    for wait in waits:
        for caller in wait.callers:
            blocking[caller].append(wait)
    for victim in waits:
        paths = deque([(victim.holder, tuple[Sequence[str], ...]())])
        seen = {victim.holder}
        while paths:
            holder, chains = paths.popleft()
            if holder in victim.callers:
                yield victim.message, _cycle_error([_chain(victim, holder), *chains])
                break
            for wait in blocking[holder]:
                if wait.rank < victim.rank and wait.holder not in seen:
                    seen.add(wait.holder)
                    paths.append((wait.holder, (*chains, _chain(wait, holder))))


def _chain(wait: MailboxWait, start: str) -> Sequence[str]:
    return (*wait.callers[wait.callers.index(start) :], wait.message)


def _cycle_error(chains: Iterable[Sequence[str]]) -> CallCycle:
    """Return a `CallCycle` error that lists the deadlocked chains of calls."""
    named = (" -> ".join(label.rpartition(" ")[0] for label in chain) for chain in chains)
    return CallCycle(
        f"these calls would wait for each other forever: {', while '.join(named)}",
        hint="call in one direction only, mark a read-only method @reentrant, or emit an event",
    )
