"""Rebases undelivered changes onto a restored engine, which may have lost their predecessors. No I/O."""

import logging
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator

from coterie.errors import InvalidArgument

from ...crdt import Dot, VersionVector
from .changes import NO_DOT, Overlay, ReplicaChange, batch_of
from .log_state import LogState, Redone
from .patches import Spans

_log = logging.getLogger("coterie.replication")


def redo(
    changes: Iterable[ReplicaChange], before: LogState, logged: LogState, new_writer: Callable[[], int]
) -> Iterator[Redone]:
    """Yield Log records that redo `changes`, made on the state `before`, on the restored state `logged`.

    The caller must append each record, and read the Log into `logged`, before it takes the next record.
    """
    lost = deque(changes)
    former = dict[Dot, Dot]()
    # One new writer for each former writer. Otherwise a reset would clear another writer's additions.
    writers = defaultdict[int, int](new_writer)
    # Until a node has noticed the restore, the compactor reuses the lost dots for other changes.
    compactors = {generation + 1 for generation in before.head.generations} - {logged.compactor_writer}

    def redone(draft: Overlay, spans: Spans) -> Iterator[ReplicaChange]:
        seen = VersionVector(
            {writer: last for writer, last in logged.seen.items() if writer not in compactors}
        )
        for old in lost:
            if logged.has(old.dot):
                continue
            writer, number = old.dot
            spans[writer] = logged.last_of(writer), number
            unseen = set(logged.get(old.key)).difference(before.get(old.key))
            former.update((entry[1:3], NO_DOT) for entry in unseen if entry[1] in compactors)
            try:
                _, change = draft.write(old.key, old.as_mutator(seen, former), writers[writer])
            except InvalidArgument as error:
                _log.error("an update of %r was lost in the restore: %s", old.key, error)
                continue
            if change is not None:
                former[change.dot] = old.dot
                yield change

    while lost:
        if logged.has(lost[0].dot):
            lost.popleft()
        else:
            spans: Spans = {}
            yield Redone(logged.generation, batch_of(redone(Overlay(logged), spans)), spans)
