"""Workflows: each run completes or is undone, and does nothing twice."""

from collections.abc import Iterable
from typing import Any

from ..operations import Interval, show
from ..verdict import Verdict, inconclusive, passed, violated
from .common import per_key, refuse

_EXPECTED = (
    'f to be run with a list of steps and the result done, failed or cancelled, or read with {"did": '
    '["a", "b", "undo b"], "calls": [["charge", "key"]]}'
)
_UNDONE = ("failed", "cancelled")


def check_workflow(intervals: Iterable[Interval]) -> Verdict:
    """Decide whether each run did all of its steps, or did some and then undid them in reverse order.

    Each key is a run. `run` has the names of its steps, and ends with `done`, `failed` or `cancelled`. `read`
    returns what the run `did` until then, with `undo a` for the undoing of `a`, and its `calls` of a service
    that knows idempotency keys: `charge` and `void`. These may be repeated, but only with the same key.
    """
    return per_key(intervals, _decide)


def _decide(group: list[Interval]) -> Verdict:
    reads = [op for op in group if op.f == "read" and op.outcome == "ok"]
    runs = [op for op in group if op.f == "run"]
    ended = [op for op in runs if op.outcome == "ok"]
    for op in group:
        if op.f not in {"run", "read"} or (op in runs and not isinstance(op.argument, list)):
            raise refuse(op, _EXPECTED)
    for end in ended:
        if end.result not in {"done", *_UNDONE}:
            return violated("stuck", f"the run {show(end.key)} has not ended: {end.result}", [end])
        if end.result != ended[0].result:
            sentence = f"the run {show(end.key)} ended both as {ended[0].result}, and as {end.result}"
            return violated("two-results", sentence, [ended[0], end])
    for read in reads:
        if not isinstance(read.result, dict) or read.result.keys() != {"did", "calls"}:
            raise refuse(read, _EXPECTED)
        before = next((end for end in ended if end.precedes(read)), None)
        steps = runs[0].argument if runs else []
        wrong = _what_is_wrong(steps, read.result["did"], read.result["calls"], before)
        if wrong is not None:
            anomaly, what = wrong
            witness = [*runs[:1], read]
            if before is not None:
                witness.append(before)
            return violated(anomaly, f"the run {show(read.key)} {what}", witness)
    if runs and not any(end.precedes(read) for end in ended for read in reads):
        return inconclusive(
            f"the history lacks the end of the run {show(runs[0].key)}, or a later read of its effects"
        )
    return passed()


def _what_is_wrong(
    steps: list[str], did: list[str], calls: list[list[Any]], end: Interval | None
) -> tuple[str, str] | None:
    """Return the anomaly that a read shows, and what is wrong in words."""
    done = [each for each in did if not each.startswith("undo ")]
    undone = did[len(done) :]
    backwards = [f"undo {each}" for each in reversed(done)]
    story = f"did {show(did)}"
    if len(set(did)) < len(did):
        return "repeated-effect", f"{story}: something happened twice"
    if done != steps[: len(done)] or undone != backwards[: len(undone)]:
        return "wrong-order", f"{story}, and has the steps {show(steps)}"
    if len({key for _, key in calls}) > 1:
        return "two-keys", f"called the same step of a service with several keys: {show(calls)}"
    if end is None:
        return None
    paid = {what for what, _ in calls} == {"charge"}
    if end.result == "done":
        if did != steps:
            return "half-done", f"is done, and {story}, not all of {show(steps)}"
        if paid:
            return None
        return ("unpaid", f"is done, and its calls were {show(calls)}")
    if undone != backwards:
        return "half-undone", f"was undone ({end.result}), and {story}"
    if paid:
        return ("paid", f"was undone ({end.result}), and its charge was not: {show(calls)}")
    return None
