"""The retry loop for optimistic concurrency: repeat a read and a write until there is no conflict."""

import asyncio
from typing import ClassVar, Self

from ..concurrency.background import backoff_s
from ..errors import Conflict, DeadlineExceeded, Outcome
from ..ports.context import CURRENT
from ..ports.entropy import Entropy


class Overtaken(Conflict):
    """A `Conflict` known to come from a concurrent write, so there is no need to check who owns the work."""


class Attempts:
    """Iterates over the attempts of a read-modify-write operation that uses optimistic concurrency.

        async for _ in Attempts(entropy):
            ...  # Read, and commit with a check; return if that succeeds.
        raise Conflict(...)

    The second attempt starts immediately, since most conflicts are over by then. Each later attempt follows a
    random backoff, so that competing writers do not collide again (Brooker, "Exponential Backoff and Jitter",
    2015). Raises `DeadlineExceeded` with the outcome "not applied" if the backoff would pass the deadline of
    the current call.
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
        if failed:
            await pause_before_retry(conflict_backoff_s(failed, self._entropy))
        return failed


def conflict_backoff_s(conflicts: int, entropy: Entropy) -> float:
    """Return how long to wait after this many conflicts in a row. See `Attempts`."""
    if conflicts == 1:
        return 0.0
    return backoff_s(conflicts - 2, first_s=0.002, longest_s=0.064) * entropy.random()


async def pause_before_retry(seconds: float) -> None:
    """Sleep, or raise `DeadlineExceeded` if that would pass the deadline of the current call."""
    call = CURRENT.get(None)
    deadline = None if call is None else call.deadline
    if deadline is not None and asyncio.get_running_loop().time() + seconds >= deadline:
        raise DeadlineExceeded(
            "the deadline of the call leaves no time for another attempt", outcome=Outcome.NOT_APPLIED
        )
    await asyncio.sleep(seconds)
