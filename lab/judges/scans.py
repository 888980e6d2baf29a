"""Checks the results of the recorded scans of maps. Does no I/O.

* Keys come in order, each once, and all with the prefix.
* No entry is older than one whose write was acknowledged before the scan began.
* A scan finds each entry that was there before it began and was not deleted before it came past.

Keys are checked one by one, because a scan of several pages is not one snapshot of the map.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field

from coterie.testing.history.operations import show
from coterie.testing.simulation.program.checks.broken import BrokenPromise
from coterie.testing.simulation.program.recording.entries import (
    ObservedCommit,
    ObservedScan,
    RecordedOperation,
)
from coterie.testing.simulation.program.recording.history import DELETED, SimulationHistory


def judge_scans(history: SimulationHistory) -> Iterator[BrokenPromise]:
    """Yield a violation for each entry of a scan that is out of order, stale or missing."""
    if history.full:
        return  # What is missing may have been deleted by a commit that is not recorded.
    keys = _keys(history.commits) if history.scanned else {}
    names = sorted(keys)
    for scan in history.scanned:
        yield from _in_order(history, scan)
        found = dict(scan.found)
        for name in names[bisect_left(names, scan.prefix) :]:
            if not name.startswith(scan.prefix) or not scan.reached(name):
                break
            written = keys[name].newest_before(scan.noted.start)
            if written is None:
                continue
            if name not in found:
                if written.number != DELETED and not keys[name].deleted_by(scan.until, written.version):
                    yield _missing(history, scan, name, written)
            elif found[name] < written.version:
                yield _stale(history, scan, name, written)


@dataclass(frozen=True, slots=True)
class _Written:
    """A write that was acknowledged."""

    noted: RecordedOperation
    version: int
    number: int


@dataclass(slots=True)
class _Key:
    """The writes of a key."""

    ends: list[int] = field(default_factory=list)
    """When writes were acknowledged, in order."""
    newest: list[_Written] = field(default_factory=list)
    """For each moment in `ends`, the write with the highest version that had been acknowledged."""
    deletions: list[tuple[int, int | None]] = field(default_factory=list)
    """When each deletion began that may have happened, and its version if that is known."""

    def newest_before(self, position: int) -> _Written | None:
        """Return the newest write that was acknowledged before `position` in the history."""
        count = bisect_left(self.ends, position)
        return self.newest[count - 1] if count else None

    def deleted_by(self, position: int, version: int) -> bool:
        """Return whether the entry of this version may have been deleted before `position`."""
        return any(
            began < position and (deleted is None or deleted > version) for began, deleted in self.deletions
        )


def _keys(commits: list[ObservedCommit]) -> dict[str, _Key]:
    keys: defaultdict[str, _Key] = defaultdict(_Key)
    for commit in sorted(commits, key=lambda commit: commit.noted.end):
        happened = commit.noted.outcome == "ok"
        for (name, number), noted in zip(commit.writes, commit.parts, strict=False):
            key = keys[name]
            if number == DELETED and noted.outcome != "fail":
                key.deletions.append((noted.start, commit.versions.get(name)))
            if happened:
                before = key.newest[-1] if key.newest else None
                written = _Written(noted, commit.versions[name], number)
                key.ends.append(noted.end)
                if before is not None and before.version > written.version:
                    key.newest.append(before)
                else:
                    key.newest.append(written)
    return dict(keys)


def _in_order(history: SimulationHistory, scan: ObservedScan) -> Iterator[BrokenPromise]:
    before = ""
    for name, _ in scan.found:
        if name <= before or not name.startswith(scan.prefix):
            wrong = f"after {show(history.name(before))}" if name <= before else "which lacks the prefix"
            yield _broken(history, scan, f"found {show(history.name(name))} {wrong}")
        before = name


def _missing(history: SimulationHistory, scan: ObservedScan, name: str, written: _Written) -> BrokenPromise:
    entry = f"{show(history.name(name))} = {history.labels[written.number]}"
    return _broken(history, scan, f"did not find {entry}, which was there all the time", written.noted)


def _stale(history: SimulationHistory, scan: ObservedScan, name: str, written: _Written) -> BrokenPromise:
    entry = f"version {dict(scan.found)[name]} of {show(history.name(name))}"
    by = f"had become {history.labels[written.number]} before, with version {written.version}"
    return _broken(history, scan, f"found {entry}, which {by}", written.noted)


def _broken(
    history: SimulationHistory, scan: ObservedScan, what: str, *writes: RecordedOperation
) -> BrokenPromise:
    return BrokenPromise(
        f"map {history.name(scan.prefix).partition('/')[0]}",
        f"a scan of {show(history.name(scan.prefix))} by {scan.noted.host} {what}",
        (*(each.interval() for each in writes), scan.noted.interval()),
    )
