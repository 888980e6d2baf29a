"""Updates that arrive late, or are made again by another writer.

A delta holds a counter's new total, and not what was added to it. So an update also carries those amounts.
With them it can be applied after the total that it continues is long gone, and can be given another dot.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from coterie._core.codec.values import ENCODER

from . import paths, tree
from .counters import PNCounter, is_total, run_of, tombstone
from .dots import Dot, VersionVector
from .entries import CLEAR, CrdtDraft, CrdtEntries, Delta
from .kinds import Kind

__all__ = ["amounts", "apply_update", "redo", "totals_in"]


def totals_in(delta: Delta) -> Iterator[tuple[bytes, Dot | None, int, int]]:
    """Yield each total of a delta: its path, the dot of the one it continues, its run, and its amount."""
    writer, number = delta.dot
    for path, replaced, content in delta.changes:
        if content is not None and is_total(path):
            first, total = paths.read_total(content)
            own = max((dot for dot in replaced if dot[0] == writer), default=None)
            yield path, own if first < number else None, first, total


def amounts(before: CrdtEntries, delta: Delta) -> tuple[int, ...]:
    """Return what a delta adds to each of its counters."""
    return tuple(
        total - sum(paths.read_total(each[3])[1] for each in before.at(path) if each[1:3] == continued)
        for path, continued, _, total in totals_in(delta)
    )


def apply_update(delta: Delta, added: Sequence[int], entries: CrdtEntries) -> CrdtEntries:
    """Return the entries after a delta.

    If it continues a total that is gone, that was reset or folded. The tombstone may be gone as well, or be
    about to go, so the update leaves one of its own.
    """
    root = entries.apply(delta).root
    for (path, continued, first, total), amount in zip(totals_in(delta), added, strict=True) if added else ():
        if continued is not None and not any(each[1:3] == continued for each in entries.at(path)):
            place = tombstone(path, delta.dot[0], first), *delta.dot
            root = tree.insert(
                tree.remove(root, place), (*place, ENCODER.encode((continued[1], total - amount)))
            )
    return CrdtEntries(root)


def redo(
    delta: Delta, added: Sequence[int], draft: CrdtDraft, seen: VersionVector, former: Mapping[Dot, Dot]
) -> None:
    """Edit a draft as `delta` did. It removes only what the delta has removed, and adds the same amounts.

    `former` has the earlier dots of the updates that were made again before it.
    """
    continued = {path: dot for path, dot, _, _ in totals_in(delta)}

    def was(entry: tree.Entry) -> Dot:
        return former.get(entry[1:3], entry[1:3])

    for path, replaced, content in delta.changes:
        if content is None and path.startswith(CLEAR):
            upto = VersionVector(replaced)
            draft.clear(path[1:], lambda entry: upto.covers(was(entry)))  # noqa: B023 - it is called at once
        elif (
            content is None
            or not (run := run_of(path))
            or seen.covers((run[0], paths.read_total(content)[0]))
        ):
            doomed = set(replaced) - {continued.get(path)}
            over = [entry for entry in draft.entries.at(path) if was(entry) in doomed]
            draft.put(path, None if path in continued else content, over)
        # Otherwise it would subtract a total that a restore has lost.
    for path, amount in zip(continued, added, strict=True):
        Kind(PNCounter, path[:-1]).view(draft).add(amount)
