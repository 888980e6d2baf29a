"""`Positions`: gives each call of a body the key under which the journal has its record.

A position says what a call is, and not where in the body it is made. Which task makes a call, and in which
order tasks begin, depends on the versions of Python and of libraries. The positions are:

    <digest>.<n>        the nth step with this name, key and arguments
    signal.<name>.<n>   the nth wait for this signal
    timer.<turn>.<n>    the nth timer that the body has set after getting `turn` records
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from .records import StepDetail

__all__ = ["Positions"]


class Positions:
    """The positions for one play of a body. `recorded` has the details of its records so far, by position."""

    def __init__(self, recorded: Mapping[str, StepDetail]) -> None:
        self._recorded = recorded
        self._counts: Counter[str] = Counter()
        self._steps = {
            each.arguments: at.partition(".")[0] for at, each in recorded.items() if each.arguments
        }
        """The first digest of each recorded step, by its last one."""
        self._known = {*self._steps.values()}

    def of_step(self, digests: Sequence[bytes]) -> str:
        """Return the position of the next step that has these `StepCall.digests`."""
        digest = digests[0].hex()
        return self._next(digest if digest in self._known else self._steps.get(digests[-1], digest))

    def of_wait(self, signal: str) -> str:
        """Return the position of the next wait for a signal."""
        return self._next(f"signal.{signal}")

    def of_timers(self, turn: int, delays: Sequence[float]) -> list[str]:
        """Return the positions of the timers of a turn, given their delays in seconds.

        A delay may differ from the recorded one, for example by jitter, so timers go by their order. But if
        the same delays come in another order, each keeps its own record.
        """
        positions = [f"timer.{turn}.{number}" for number in range(1, len(delays) + 1)]
        recorded = sorted(
            (self._recorded[at].delay_s, n, at) for n, at in enumerate(positions) if at in self._recorded
        )
        if [delay for delay, _, _ in recorded] == sorted(delays):
            for index, (_, _, at) in zip(
                sorted(range(len(delays)), key=delays.__getitem__), recorded, strict=True
            ):
                positions[index] = at
        return positions

    def _next(self, kind: str) -> str:
        self._counts[kind] += 1
        return f"{kind}.{self._counts[kind]}"
