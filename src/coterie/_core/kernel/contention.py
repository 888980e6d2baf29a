"""Repeats a read and a write until no other write comes between them."""

from __future__ import annotations

import asyncio
from typing import ClassVar, Self

from ..errors import Conflict, DeadlineExceeded, Outcome
from ..ports.background import backoff_s
from ..ports.context import CURRENT
from ..ports.entropy import Entropy

__all__ = ["Attempts", "Overtaken"]


class Overtaken(Conflict):
    """A `Conflict` that is known to be a lost race, so there is no need to check who owns the work."""


class Attempts:
    """Iterates over the attempts of an operation that reads, and writes if nothing has changed meanwhile.

        async for _ in Attempts(entropy):
            ...  # Read, and commit with a check; return if that succeeds.
        raise Conflict(...)

    The second attempt follows at once, since most conflicts are over by then. Before each later one there is
    a pause of random length, so that the losers of a race do not meet again (Brooker, "Exponential Backoff
    and Jitter", 2015). Raises `DeadlineExceeded`, not applied, when the running call has no time for the
    pause.
    """

    MAX: ClassVar[int] = 100

    __slots__ = ("_entropy", "_made")

    def __init__(self, entropy: Entropy) -> None:
        self._entropy = entropy
        self._made = 0

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> int:
        """Return how many attempts have failed."""
        failed = self._made
        if failed == self.MAX:
            raise StopAsyncIteration
        self._made += 1
        if failed == 1:
            await _pause(0.0)
        elif failed:
            await _pause(backoff_s(failed - 2, first_s=0.002, longest_s=0.064) * self._entropy.random())
        return failed


async def _pause(seconds: float) -> None:
    call = CURRENT.get(None)
    deadline = None if call is None else call.deadline
    if deadline is not None and asyncio.get_running_loop().time() + seconds >= deadline:
        raise DeadlineExceeded("the deadline came before an attempt succeeded", outcome=Outcome.NOT_APPLIED)
    await asyncio.sleep(seconds)
