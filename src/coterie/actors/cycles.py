"""Finds messages that wait for each other, in the wait-for graph of all nodes. No I/O."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from coterie.errors import CallCycle

__all__ = ["MailboxWait", "cycle_error", "deadlocks"]


class MailboxWait(NamedTuple):
    """A message in a mailbox. All fields are labels of turns."""

    message: str
    callers: tuple[str, ...]
    """The turns that wait for the message, outermost first."""
    holder: str
    """The turn that the message waits for."""

    @property
    def rank(self) -> tuple[bool, str]:
        """The highest in a cycle is refused. A duplicate of a running message ranks lowest."""
        return self.message != self.holder, self.message


def deadlocks(waits: Sequence[MailboxWait]) -> Iterator[tuple[str, CallCycle]]:
    """Yield the messages to refuse. All nodes choose the same one in each cycle."""
    blocking = defaultdict(list)
    for wait in waits:
        for caller in wait.callers:
            blocking[caller].append(wait)
    for victim in waits:
        paths, seen = deque([(victim.holder, tuple[Sequence[str], ...]())]), {victim.holder}
        while paths:
            holder, chains = paths.popleft()
            if holder in victim.callers:
                yield victim.message, cycle_error([_chain(victim, holder), *chains])
                break
            for wait in blocking[holder]:
                if wait.rank < victim.rank and wait.holder not in seen:
                    seen.add(wait.holder)
                    paths.append((wait.holder, (*chains, _chain(wait, holder))))


def _chain(wait: MailboxWait, start: str) -> Sequence[str]:
    return (*wait.callers[wait.callers.index(start) :], wait.message)


def cycle_error(chains: Iterable[Sequence[str]]) -> CallCycle:
    """Return the error for chains of calls that each wait for the start of the next."""
    named = (" -> ".join(label.rpartition(" ")[0] for label in chain) for chain in chains)
    return CallCycle(
        f"these calls would wait for each other forever: {', while '.join(named)}",
        hint="call in one direction only, mark a read-only method @reentrant, or emit an event",
    )
