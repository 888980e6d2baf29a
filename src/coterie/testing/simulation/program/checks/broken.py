"""The result of a failed check: the violated guarantee, and the operations that demonstrate it."""

from dataclasses import dataclass

from ....history import Interval


@dataclass(frozen=True, slots=True)
class BrokenPromise:
    """A violated guarantee or, if `inconclusive` is set, one that the checker could not decide."""

    promise: str
    sentence: str
    witness: tuple[Interval, ...] = ()
    inconclusive: bool = False

    def text(self) -> str:
        """Format the operations that demonstrate the violation, one per line."""
        return "\n".join(f"{_span(op)}  {op}" for op in self.witness)


def _span(op: Interval) -> str:
    end = "?" if op.end_ns is None else f"{op.end_ns / 1e9:.3f} s"
    return f"{op.start_ns / 1e9:9.3f} s to {end:<10}"
