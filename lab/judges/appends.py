"""Converts a history of commits and reads into list-append transactions, to check serializability.

The versions of a key give its writes an order. So a key becomes the list of its writes, a write an append
to it, and a read of a version a read of the list up to there. Deletions are left out.
"""

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field

from coterie.testing.history import NEVER, Interval
from coterie.testing.simulation.program.recording.entries import ObservedCommit, RecordedOperation
from coterie.testing.simulation.program.recording.history import DELETED, SimulationHistory

_MAX_ELEMENTS = 1_000_000
"""The maximum total length of the lists returned by non-transactional reads. Further reads are left out."""


@dataclass(slots=True)
class _List:
    """The writes of one key in order: the version and the label of each."""

    versions: list[int] = field(default_factory=list)
    labels: list[str] = field(default_factory=list)
    deleted: bool = False

    def until(self, version: int) -> list[str] | None:
        """Return the labels of the writes up to `version`; None for version 0 of a key that was deleted."""
        if version == 0:
            return None if self.deleted else []
        return self.labels[: bisect_right(self.versions, version)]


def as_appends(history: SimulationHistory) -> list[Interval]:
    """Return the commits and the single reads as operations of the model `append`."""
    lists = {key: _list(known, history.labels) for key, known in _versions(history).items()}
    for commit in history.commits:
        for key, number in commit.writes:
            if number == DELETED:
                lists.setdefault(key, _List()).deleted = True
    found = [_transaction(commit, lists, history) for commit in history.commits]
    left = _MAX_ELEMENTS
    for seen in history.seen:
        elements = _read(lists, seen.key, seen.version)
        if elements is None or len(elements) > left:
            continue
        left -= len(elements)
        found.append(_interval(seen.noted, [], [["r", history.name(seen.key), elements]]))
    return sorted(found, key=lambda interval: interval.start)


def _versions(history: SimulationHistory) -> dict[str, dict[int, int]]:
    """Return which write made each version of each key.

    If the answer to a commit was lost, a read may show only one of its writes. All have the same version.
    """
    versions = {key: history.writes_of(key) for key in history.versions}
    seen: dict[int, int] = {}
    for known in versions.values():
        seen |= {number: version for version, number in known.items()}
    for commit in history.commits:
        puts = [(key, number) for key, number in commit.writes if number != DELETED]
        version = next((seen[number] for _, number in puts if number in seen), 0)
        if version:
            for key, number in puts:
                versions.setdefault(key, {}).setdefault(version, number)
    return versions


def _list(known: dict[int, int], labels: dict[int, str]) -> _List:
    written = sorted((version, number) for version, number in known.items() if number != DELETED)
    return _List(
        [version for version, _ in written],
        [labels.get(number, f"write {number}") for _, number in written],
        deleted=len(written) < len(known),
    )


def _read(lists: dict[str, _List], key: str, version: int) -> list[str] | None:
    found = lists.get(key)
    if found is not None:
        return found.until(version)
    return [] if version == 0 else None


def _transaction(commit: ObservedCommit, lists: dict[str, _List], history: SimulationHistory) -> Interval:
    appends = [
        ["append", history.name(key), history.labels[number]]
        for key, number in commit.writes
        if number != DELETED
    ]
    reads = []
    for key, version in commit.reads:
        elements = _read(lists, key, version)
        if elements is not None:
            reads.append(["r", history.name(key), elements])
    return _interval(commit.noted, appends, [*reads, *appends])


def _interval(noted: RecordedOperation, argument: Sequence[object], result: Sequence[object]) -> Interval:
    ok = noted.outcome == "ok"
    return Interval(
        noted.host,
        "txn",
        None,
        argument,
        result if ok else None,
        noted.outcome,  # type: ignore[arg-type]  # one of the three
        noted.start,
        NEVER if noted.outcome == "unknown" else noted.end,
        noted.start_ns,
        noted.end_ns,
        noted.error,
    )
