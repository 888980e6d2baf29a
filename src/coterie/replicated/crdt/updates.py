"""Applying a delta that arrives late, and redoing a delta as a new update of another writer.

A delta holds a counter's new total, not the increment. So an update also carries its increments. They let a
replica apply the update after the previous total was reset, or redo the update under another dot.
"""

from collections.abc import Iterator, Mapping, Sequence

from coterie._core.codec.hooks import ENCODER

from . import paths, tree
from .counters import PNCounter, is_total, run_of, tombstone
from .dots import Dot, VersionVector
from .entries import CLEAR, CrdtDraft, CrdtEntries, Delta
from .kinds import Kind


def totals_in(delta: Delta) -> Iterator[tuple[bytes, Dot | None, int, int]]:
    """Yield each counter total that a delta writes, as `(path, previous, first, total)`.

    `previous` is the dot of the total that was added to, if any. `first` is the number of the earliest update
    that the total includes.
    """
    writer, number = delta.dot
    for path, replaced, content in delta.changes:
        if content is not None and is_total(path):
            first, total = paths.read_total(content)
            own = max((dot for dot in replaced if dot[0] == writer), default=None)
            yield path, own if first < number else None, first, total


def amounts(before: CrdtEntries, delta: Delta) -> tuple[int, ...]:
    """Return the increment that a delta adds to each counter that it changes."""
    increments: tuple[int, ...] = ()
    for path, continued, _, total in totals_in(delta):
        previous = sum(paths.read_total(each[3])[1] for each in before.at(path) if each[1:3] == continued)
        increments += (total - previous,)
    return increments


def apply_update(delta: Delta, added: Sequence[int], entries: CrdtEntries) -> CrdtEntries:
    """Return the entries after applying `delta`, whose counter increments are `added`.

    If the delta adds to a counter total that no longer exists, that total was reset or folded into a sum. Its
    tombstone may be garbage-collected at any time, so the update writes a tombstone of its own.
    """
    root = entries.apply(delta).root
    if not added:
        return CrdtEntries(root)
    for (path, continued, first, total), amount in zip(totals_in(delta), added, strict=True):
        if continued is not None and not any(each[1:3] == continued for each in entries.at(path)):
            place = tombstone(path, delta.dot[0], first), *delta.dot
            root = tree.insert(
                tree.remove(root, place), (*place, ENCODER.encode((continued[1], total - amount)))
            )
    return CrdtEntries(root)


def redo(
    delta: Delta, added: Sequence[int], draft: CrdtDraft, seen: VersionVector, former: Mapping[Dot, Dot]
) -> None:
    """Repeat `delta` in a draft: remove only the entries that it removed, and add the same increments.

    `former` maps the new dot of each update that was already redone to its original dot.
    """
    continued = {path: dot for path, dot, _, _ in totals_in(delta)}

    def original_dot(entry: tree.Entry) -> Dot:
        return former.get(entry[1:3], entry[1:3])

    for path, replaced, content in delta.changes:
        if content is None and path.startswith(CLEAR):
            upto = VersionVector(replaced)
            draft.clear(path[1:], lambda entry: upto.covers(original_dot(entry)))  # noqa: B023 - it is called at once
            continue
        if content is not None:
            run = run_of(path)
            if run and not seen.covers((run[0], paths.read_total(content)[0])):
                continue  # This tombstone would subtract a total that a restore has lost.
        doomed = set(replaced) - {continued.get(path)}
        over = [entry for entry in draft.entries.at(path) if original_dot(entry) in doomed]
        draft.put(path, None if path in continued else content, over)
    for path, amount in zip(continued, added, strict=True):
        Kind(PNCounter, path[:-1]).view(draft).add(amount)
