"""Prevents vacuous passes: a history needs a successful read and an update before its verdict can be ok."""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass

from .checkers.common import refuse
from .checkers.register_operations import DELETES, SWAPS
from .operations import Interval


@dataclass(frozen=True, slots=True)
class Evidence:
    """Which operations of a model are reads and which are updates. A history needs both to pass."""

    reads: frozenset[str]
    changes: frozenset[str] | None
    """The names of the operations that update. None means every operation that is not a read."""
    needs_content: bool = False
    """Whether only non-empty reads count, because this model always allows an empty one."""
    steps: bool = False
    """Whether an operation is a transaction of steps `[f, key, value]`."""

    def missing(self, intervals: Iterable[Interval]) -> str:
        """Return why the history has too few successful operations to pass, or "" if it has enough."""
        read = changed = found = begun = False
        for op in intervals:
            for f, value in self._parts(op):
                if f in self.reads and op.outcome == "ok":
                    read |= not self.needs_content or bool(value)
                    found |= bool(value)
                is_update = f not in self.reads if self.changes is None else f in self.changes
                if is_update:
                    changed |= op.outcome == "ok"
                    begun |= op.outcome == "unknown"
            if read and (changed or (begun and found)):
                return ""
        if not read:
            what = "read anything" if self.needs_content else "succeeded"
            return f"no {_names(self.reads)} {what}, so nothing can be decided"
        return f"no {_names(self.changes or {'update'})} succeeded, so nothing can be decided"

    def _parts(self, op: Interval) -> Iterator[tuple[str, object]]:
        if not self.steps:
            yield op.f, op.result
            return
        for f, _, value in op.result if op.outcome == "ok" else op.argument:
            yield f, value

    def check_answers(self, intervals: Iterable[Interval]) -> None:
        """Raise `InvalidArgument` for a successful update with the result `false`, which is ambiguous."""
        certain = (self.changes or frozenset()) - _MAY_DENY
        for op in intervals:
            if op.result is False and op.f in certain and op.argument is not False:
                raise refuse(op, "a result other than false; record a change that did not happen as `fail`")


_MAY_DENY = SWAPS | DELETES | {"add"}
"""The updates for which the result `false` has a defined meaning, such as a rejected compare-and-set."""


def _names(kinds: Collection[str]) -> str:
    return " or ".join(sorted(kinds))
