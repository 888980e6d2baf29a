"""The join of two states of a mergeable value. Nodes only apply changes, and must get the same result."""

from coterie.replicated.crdt import CrdtEntries, VersionVector


def merge(
    ours: CrdtEntries, we_saw: VersionVector, theirs: CrdtEntries, they_saw: VersionVector
) -> CrdtEntries:
    """Join two states of a key. An entry survives unless one side has seen it and no longer holds it."""
    held = set(theirs)
    kept = [entry for entry in ours if entry in held or entry[2] > they_saw.get(entry[1], 0)]
    new = [entry for entry in theirs if entry[2] > we_saw.get(entry[1], 0)]
    return CrdtEntries.of({entry[:3]: entry for entry in new + kept}.values())


def meet(first: VersionVector, *others: VersionVector) -> VersionVector:
    """Return the dots that all vectors have seen."""
    common = VersionVector()
    for writer, last in first.items():
        common.add((writer, min([last, *(vector.get(writer, 0) for vector in others)])))
    return common
