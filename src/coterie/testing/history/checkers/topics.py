"""Topics: a consumer group handles each acknowledged event once, in the order of its key."""

from collections.abc import Hashable, Iterable
from typing import NamedTuple

from ..operations import Interval, show
from ..verdict import Verdict, inconclusive, passed, violated
from .common import freeze, per_key, refuse

_EXPECTED = "f to be publish with a list of distinct events, or read or drain with a list as its result"


class _Published(NamedTuple):
    event: object
    by: Interval
    place: int

    def precedes(self, other: _Published) -> bool:
        if self.by is other.by:
            return self.by.outcome == "ok" and self.place < other.place
        return self.by.precedes(other.by)


def check_topic(
    intervals: Iterable[Interval], *, ordered: bool = True, at_least_once: bool = False
) -> Verdict:
    """Decide whether a group has handled the events of each key: all of them, once, and in order.

    `publish` has a list of events. `read` returns all events that have taken effect so far, in the order of
    their effects. `drain` returns the same once the group has caught up, so it must have every event that was
    acknowledged before it began. `at_least_once` allows repetitions; then the first time counts. Linear.
    """
    return per_key(intervals, lambda group: _decide(group, ordered, at_least_once))


def _decide(group: list[Interval], ordered: bool, at_least_once: bool) -> Verdict:
    published: dict[Hashable, _Published] = {}
    reads = []
    for op in group:
        if op.f == "publish" and isinstance(op.argument, list):
            for place, event in enumerate(op.argument):
                if freeze(event) in published:
                    raise refuse(op, _EXPECTED)
                published[freeze(event)] = _Published(event, op, place)
        elif op.f not in {"read", "drain"} or (op.outcome == "ok" and not isinstance(op.result, list)):
            raise refuse(op, _EXPECTED)
        elif op.outcome == "ok":
            reads.append(op)
    for read in reads:
        verdict = _check_read(read, published, ordered, at_least_once)
        if not verdict.ok:
            return verdict
    drained = max((read.start for read in reads if read.f == "drain"), default=-1)
    if any(each.by.outcome == "ok" and each.by.end > drained for each in published.values()):
        return inconclusive(f"no drain of the key {show(group[0].key)} follows its last publish")
    return passed()


def _check_read(
    read: Interval, published: dict[Hashable, _Published], ordered: bool, at_least_once: bool
) -> Verdict:
    waiting = dict(published)
    latest: _Published | None = None  # Of the events so far, the one whose publish began last.
    previous: dict[int, _Published] = {}  # The last event so far of each publish.
    for event in read.result:
        each = published.get(freeze(event))
        if each is None or read.precedes(each.by):
            return violated("phantom", f"{_name(event)} was handled, but was never published", [read])
        if each.by.outcome == "fail":
            return violated(
                "phantom", f"{_name(event)} was handled, but its publish was refused", [each.by, read]
            )
        if waiting.pop(freeze(event), None) is None:
            if at_least_once:
                continue
            return violated("repeated-effect", f"{_name(event)} took effect twice", [each.by, read])
        for other in (latest, previous.get(each.by.start)):
            if ordered and other is not None and each.precedes(other):
                sentence = f"{_name(other.event)} overtook {_name(event)}, which has the same key"
                return violated("wrong-order", sentence, [each.by, other.by, read])
        previous[each.by.start] = each
        if latest is None or each.by.start > latest.by.start:
            latest = each
    for each in waiting.values():
        if read.f == "drain" and each.by.outcome == "ok" and each.by.precedes(read):
            return violated(
                "lost", f"{_name(each.event)} was acknowledged, but never handled", [each.by, read]
            )
    return passed()


def _name(event: object) -> str:
    return f"the event {show(event)}"
