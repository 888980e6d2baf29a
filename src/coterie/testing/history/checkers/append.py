"""List-append transactions: cycles of dependencies that an isolation level forbids, as in Elle.

Lists tell their own history. A read returns each append that came before it, in order, so the longest
read of a key is the order of its versions, and each read says which version it saw (Kingsbury and
Alvaro, Elle, VLDB 14(3), 2020). The dependencies are those of Adya (Weak consistency, MIT, 1999): `ww`
to the transaction that appended next, `wr` to one that read the append, and `rw` from a reader to the
transaction that appended what the reader did not see.
"""

from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Literal

from coterie.errors import InvalidArgument

from ..operations import NEVER, Interval, describe, show
from ..verdict import Verdict, inconclusive, passed, violated
from .common import freeze, refuse
from .graph import components, shortest_path

Isolation = Literal["read-committed", "snapshot-isolation", "serializable", "strict-serializable"]
_LEVELS = ("read-committed", "snapshot-isolation", "serializable", "strict-serializable")
_EXPECTED = (
    'a transaction: a list of ["append", key, value] and ["r", key, null]; in an ok, each read with its list'
)
_READ = frozenset({"r", "read"})


def check_append(intervals: Iterable[Interval], *, isolation: Isolation = "strict-serializable") -> Verdict:
    """Decide whether transactions of appends and reads keep to an isolation level.

    The value of an operation is a list of `["append", key, element]` and `["r", key, null]`; in an
    `ok`, each read has its list. Elements are distinct per key. At no level may a transaction read what
    it appends only later (`future-read`), nor may a list have an append without those that its transaction
    made before (`reordered-appends`). The other anomalies, from the weakest level that forbids them:
    `G0` (a cycle of writes), `G1a` (aborted read), `G1b` (intermediate read), `G1c` (a cycle of writes and
    reads), then `G-single` (one anti-dependency: lost update, read skew), `G-nonadjacent` (several, none next
    to each other) and `internal`, then `G2` (write skew), then those that need real time,
    `...-realtime`. The cycle is the witness, with the reads that show in which order elements were
    appended. What it reports is certain; it finds all that there is if each append is in some read.
    """
    if isolation not in _LEVELS:
        raise InvalidArgument(
            f"unknown isolation level {isolation!r}", hint=f"expected one of {', '.join(_LEVELS)}"
        )
    level = _LEVELS.index(isolation)
    found = _gather(intervals, internal=level >= 1)
    if isinstance(found, Verdict):
        return found
    graph = _Graph.of(found, realtime=level == 3)
    if not graph.has_cycle(frozenset({"ww", "wr"}) if level == 0 else frozenset({"ww", "wr", "rw", "rt"})):
        return passed()
    for anomaly, least, kinds, extra in _ANOMALIES:
        if level >= least:
            cycle = graph.cycle(kinds, extra)
            if cycle is not None:
                return _explain(anomaly, cycle, graph, kinds if extra == "none" else kinds | {"rw"})
    return passed()


_ANOMALIES: tuple[tuple[str, int, frozenset[str], str], ...] = (
    ("G0", 0, frozenset({"ww"}), "none"),
    ("G1c", 0, frozenset({"ww", "wr"}), "none"),
    ("G-single", 1, frozenset({"ww", "wr"}), "one"),
    ("G-nonadjacent", 1, frozenset({"ww", "wr"}), "apart"),
    ("G2", 2, frozenset({"ww", "wr", "rw"}), "none"),
    ("G0-realtime", 3, frozenset({"ww", "rt"}), "none"),
    ("G1c-realtime", 3, frozenset({"ww", "wr", "rt"}), "none"),
    ("G-single-realtime", 3, frozenset({"ww", "wr", "rt"}), "one"),
    ("G2-realtime", 3, frozenset({"ww", "wr", "rw", "rt"}), "none"),
)
"""The cycle anomalies, as (name, weakest isolation level that forbids it, edge kinds, extra `rw` edges).

The extra edges are `none`, `one`, or `apart`, which means any number but never two in a row.
"""


@dataclass(frozen=True, slots=True)
class _Read:
    """A read inside a transaction: the list that it saw."""

    txn: Interval
    key: Hashable
    name: str
    elements: tuple[Hashable, ...]


@dataclass(slots=True)
class _Appends:
    """The transactions that happened or may have happened, and what they appended and read."""

    txns: list[Interval] = field(default_factory=list)
    writer: dict[tuple[Hashable, Hashable], Interval] = field(default_factory=dict)
    """The transaction that appended an element to a key."""
    last: dict[tuple[int, Hashable], Hashable] = field(default_factory=dict)
    """The last element that a transaction, given by its `start`, appended to a key."""
    previous: dict[tuple[Hashable, Hashable], Hashable] = field(default_factory=dict)
    """By key and element, the element that the same transaction appended to that key just before."""
    failed: dict[tuple[Hashable, Hashable], Interval] = field(default_factory=dict)
    reads: list[_Read] = field(default_factory=list)
    longest: dict[Hashable, _Read] = field(default_factory=dict)
    """The longest read of each key, which shows the order of its versions."""
    unseen: dict[Hashable, list[Interval]] = field(default_factory=dict)
    """By key, the committed transactions whose append no read saw, and so comes after all observed ones."""


def _gather(intervals: Iterable[Interval], *, internal: bool) -> _Appends | Verdict:
    """Return the appends and reads, or a violation that shows without looking for cycles.

    `internal` says whether a transaction must read what it wrote and read before.
    """
    found = _Appends()
    for txn in intervals:
        problem = _add(found, txn, internal)
        if problem is not None:
            return problem
    for read in found.reads:
        wrong = _against_longest(found, read)
        if wrong is not None:
            return wrong
    for read in found.longest.values():
        wrong = _against_writers(found, read)
        if wrong is not None:
            return wrong
    seen = {(key, element) for key, read in found.longest.items() for element in read.elements}
    happened = {found.writer[pair].start for pair in seen}
    for pair, txn in found.writer.items():
        if pair not in seen and (txn.outcome == "ok" or txn.start in happened):
            found.unseen.setdefault(pair[0], []).append(txn)
    found.txns = [txn for txn in found.txns if txn.outcome == "ok" or txn.start in happened]
    return found


def _add(found: _Appends, txn: Interval, internal: bool) -> Verdict | None:
    steps = _steps(txn)
    if txn.outcome != "fail":
        found.txns.append(txn)
    known: dict[Hashable, tuple[Hashable, ...]] = {}
    own: dict[Hashable, tuple[Hashable, ...]] = {}
    later = {(freeze(key), freeze(value)) for kind, key, value in steps if kind == "append"}
    for kind, key, value in steps:
        frozen = freeze(key)
        if kind == "append":
            element = freeze(value)
            if txn.outcome == "fail":
                found.failed[frozen, element] = txn
                continue
            other = found.writer.setdefault((frozen, element), txn)
            if other is not txn or element in own.get(frozen, ()):
                return inconclusive(
                    f"{show(value)} is appended twice to {show(key)}; append distinct elements"
                )
            later.discard((frozen, element))
            if frozen in own:
                found.previous[frozen, element] = own[frozen][-1]
            found.last[txn.start, frozen] = element
            own[frozen] = (*own.get(frozen, ()), element)
            if frozen in known:
                known[frozen] = (*known[frozen], element)
        elif txn.outcome == "ok":
            elements = tuple(map(freeze, value))
            if any(where == frozen and element in elements for where, element in later):
                sentence = (
                    f"process {txn.process} read {show(value)} in {show(key)}, and appended it only later"
                )
                return violated("future-read", sentence, [txn])
            mine = own.get(frozen, ())
            agrees = known.get(frozen, elements) == elements and elements[len(elements) - len(mine) :] == mine
            if internal and not agrees:
                sentence = (
                    f"process {txn.process} read {show(value)} in {show(key)}, which contradicts its own "
                    "earlier operations"
                )
                return violated("internal", sentence, [txn])
            known[frozen] = elements
            read = _Read(txn, frozen, show(key), elements)
            found.reads.append(read)
            if frozen not in found.longest or len(elements) > len(found.longest[frozen].elements):
                found.longest[frozen] = read
    return None


def _steps(txn: Interval) -> Sequence[tuple[str, Any, Any]]:
    steps = txn.result if txn.outcome == "ok" else txn.argument
    if not isinstance(steps, (list, tuple)):
        raise refuse(txn, _EXPECTED)
    for step in steps:
        if not isinstance(step, (list, tuple)) or len(step) != 3 or step[0] not in {"append"} | _READ:
            raise refuse(txn, _EXPECTED)
        if step[0] in _READ and txn.outcome == "ok" and not isinstance(step[2], (list, tuple)):
            raise refuse(txn, _EXPECTED)
    return steps


def _against_longest(found: _Appends, read: _Read) -> Verdict | None:
    """Check a read for unwritten, duplicate or intermediate elements, and against its key's longest read."""
    longest = found.longest[read.key]
    for element in read.elements:
        if (read.key, element) not in found.writer:
            return _unwritten(found, read, element)
    if len(set(read.elements)) < len(read.elements):
        twice = next(e for i, e in enumerate(read.elements) if e in read.elements[:i])
        sentence = f"process {read.txn.process} read {show(twice)} twice in {read.name}"
        return violated("duplicate-element", sentence, [found.writer[read.key, twice], read.txn])
    if longest.elements[: len(read.elements)] != read.elements:
        sentence = f"two reads saw the appends to {read.name} in incompatible orders"
        return violated("incompatible-order", sentence, [read.txn, longest.txn])
    if read.elements:
        last = read.elements[-1]
        writer = found.writer[read.key, last]
        if writer is not read.txn and found.last[writer.start, read.key] != last:
            sentence = (
                f"process {read.txn.process} read {read.name} up to {show(last)}, "
                "but that transaction appended more"
            )
            return violated("G1b", sentence, [writer, read.txn])
    return None


def _against_writers(found: _Appends, read: _Read) -> Verdict | None:
    """Return a violation if a read shows one transaction's appends out of order, or skips an earlier one."""
    places = {element: place for place, element in enumerate(read.elements)}
    for element, place in places.items():
        previous = found.previous.get((read.key, element), element)
        if places.get(previous, len(places)) > place:
            sentence = (
                f"process {read.txn.process} read {show(element)} in {read.name} without {show(previous)} "
                "before it, which the same transaction had appended first"
            )
            return violated("reordered-appends", sentence, [found.writer[read.key, element], read.txn])
    return None


def _unwritten(found: _Appends, read: _Read, element: Hashable) -> Verdict:
    what = f"process {read.txn.process} read {show(element)} in {read.name}"
    aborted = found.failed.get((read.key, element))
    if aborted is None:
        return violated("unwritten-element", f"{what}, which was never appended", [read.txn])
    return violated("G1a", f"{what}, whose transaction failed", [aborted, read.txn])


@dataclass(slots=True)
class _Graph:
    """The dependencies between transactions, which are identified by their `start`."""

    txns: dict[int, Interval]
    edges: dict[str, dict[int, dict[int, tuple[str, Interval | None]]]] = field(
        default_factory=lambda: {"ww": {}, "wr": {}, "rw": {}, "rt": {}}
    )
    """The edges by kind, source and target, each with its key and the read that shows the version order."""

    @classmethod
    def of(cls, found: _Appends, *, realtime: bool) -> _Graph:
        graph = cls({txn.start: txn for txn in found.txns})
        following: dict[tuple[Hashable, int], list[Interval]] = {}
        for key, longest in found.longest.items():
            writers = [found.writer[key, element] for element in longest.elements]
            unseen = found.unseen.get(key, [])
            for position, writer in enumerate(writers):
                after = writers[position + 1 : position + 2] or unseen
                for other in after:
                    graph.link("ww", writer, other, longest.name, longest.txn)
                following[key, position + 1] = after
            following[key, 0] = writers[:1] or unseen
        for read in found.reads:
            if read.elements:
                graph.link("wr", found.writer[read.key, read.elements[-1]], read.txn, read.name, None)
            shown = found.longest[read.key].txn
            for other in following[read.key, len(read.elements)]:
                graph.link("rw", read.txn, other, read.name, shown)
        if realtime:
            graph.link_realtime()
        return graph

    def link(self, kind: str, one: Interval, other: Interval, key: str, shown: Interval | None) -> None:
        if one.start != other.start:
            self.edges[kind].setdefault(one.start, {}).setdefault(other.start, (key, shown))

    def link_realtime(self) -> None:
        """Link each transaction to those that began after it ended, with as few edges as possible.

        Of the transactions that have ended, only the most recent are linked to the next one: those that ended
        before one of these began are reached through it.
        """
        events = [(txn.start, txn) for txn in self.txns.values()]
        events += [(txn.end, txn) for txn in self.txns.values() if txn.end != NEVER]
        recent: list[Interval] = []
        for position, txn in sorted(events, key=lambda event: event[0]):
            if position == txn.end:
                recent = [*(other for other in recent if not other.precedes(txn)), txn]
            else:
                for other in recent:
                    self.link("rt", other, txn, "", None)

    def has_cycle(self, kinds: frozenset[str]) -> bool:
        """Return whether there is any cycle. Most histories have none, so this saves the search for one."""
        return bool(components(self.txns, {node: self._after(node, kinds) for node in self.txns}))

    def cycle(self, kinds: frozenset[str], extra: str) -> list[int] | None:
        """Return a cycle of edges of `kinds` and `extra` ones of the kind `rw`, as in `_ANOMALIES`.

        It is the shortest of those that were tried. If there is a cycle one is found, except with `one` in a
        component too large to try each `rw`: there the search with `apart`, which comes later, finds it.
        """
        if extra == "apart":
            return self._apart(kinds)
        everything = kinds if extra == "none" else kinds | {"rw"}
        merged = {node: self._after(node, everything) for node in self.txns}
        best: list[int] | None = None
        for component in components(self.txns, merged):
            inside = set(component)
            opening = kinds if extra == "none" else frozenset({"rw"})
            edges = ((node, other) for node in component for other in self._after(node, opening) & inside)
            for start, first in islice(edges, _tries(component)):
                path = shortest_path(first, start, lambda node: self._after(node, kinds) & inside)  # noqa: B023
                if path is not None and (best is None or len(path) < len(best)):
                    best = path
        return best

    def _apart(self, kinds: frozenset[str]) -> list[int] | None:
        """Return a cycle that has an anti-dependency (`rw`) edge, but never two in a row.

        Each transaction n becomes two vertices: 2n + 1 if it is entered by an `rw` edge, and 2n otherwise. No
        `rw` edge leaves an odd vertex, so the wanted cycles are exactly those through an odd vertex.
        """
        places: dict[int, set[int]] = {}
        for node in self.txns:
            plain = {2 * other for other in self._after(node, kinds)}
            places[2 * node + 1] = plain
            places[2 * node] = plain | {2 * other + 1 for other in self._after(node, frozenset({"rw"}))}
        best: list[int] | None = None
        for component in components(places, places):
            inside = set(component)
            odd = (place for place in component if place % 2)
            for start in islice(odd, _tries(component)):
                for first in places[start] & inside:
                    path = shortest_path(first, start, lambda place: places[place] & inside)  # noqa: B023
                    if path is not None and (best is None or len(path) < len(best)):
                        best = path
        return None if best is None else [place // 2 for place in best]

    def _after(self, node: int, kinds: frozenset[str]) -> set[int]:
        # In the order of `edges`, so that a history has the same witness in each process.
        return {other for kind in self.edges if kind in kinds for other in self.edges[kind].get(node, ())}


_EDGE_PHRASES = {
    "ww": "appended to {key} before",
    "wr": "appended to {key} what was read by",
    "rw": "did not see in {key} what was appended by",
    "rt": "ended before the beginning of",
}


def _explain(anomaly: str, cycle: list[int], graph: _Graph, kinds: frozenset[str]) -> Verdict:
    """Describe a dependency cycle as a violation. Of parallel edges, one of `kinds` is named."""
    witness = [graph.txns[node] for node in cycle]
    parts = []
    for node, other in zip(cycle, [*cycle[1:], cycle[0]], strict=True):
        there = [kind for kind in kinds if other in graph.edges[kind].get(node, ())]
        kind = min(there, key=("ww", "wr", "rt", "rw").index)
        key, shown = graph.edges[kind][node][other]
        one = f"T{cycle.index(node) + 1}"
        two = f"T{cycle.index(other) + 1}"
        parts.append(f"{one} {_EDGE_PHRASES[kind].format(key=key)} {two} ({kind})")
        if shown is not None:
            witness.append(shown)
    names = "; ".join(
        f"T{i + 1} is process {graph.txns[n].process}'s {describe(graph.txns[n])}"
        for i, n in enumerate(cycle)
    )
    return violated(anomaly, f"{', '.join(parts)}, where {names}", witness)


def _tries(component: list[int]) -> int:
    """Return how many starting points to try in the search for a short cycle, to bound the work."""
    return max(20, 200_000 // len(component))
