"""Makes undelivered changes again after a restore, which may have lost their causes. No I/O."""

from __future__ import annotations

import logging
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator

from coterie.errors import InvalidArgument

from ..crdt import Dot, VersionVector
from .changes import NO_DOT, Layer, ReplicaChange, batch_of
from .logged import Logged, Redone
from .patches import Spans

__all__ = ["redo"]

_log = logging.getLogger("coterie.replication")


def redo(
    changes: Iterable[ReplicaChange], before: Logged, logged: Logged, new_writer: Callable[[], int]
) -> Iterator[Redone]:
    """Yield records that bring changes which were made on `before` into `logged`.

    The caller appends each, and reads the Log into `logged` before it asks for the next.
    """
    lost, former = deque(changes), dict[Dot, Dot]()
    # One for each former writer, or a reset would clear what another has added.
    writers = defaultdict[int, int](new_writer)
    # Until a node has noticed the restore, the keeper gives the dots that were lost to other changes.
    keepers = {generation + 1 for generation in before.head.generations} - {logged.keeper}

    def again(draft: Layer, spans: Spans) -> Iterator[ReplicaChange]:
        seen = VersionVector({writer: last for writer, last in logged.seen.items() if writer not in keepers})
        for old in (each for each in lost if not logged.has(each.dot)):
            writer, number = old.dot
            spans[writer] = logged.last_of(writer), number
            unseen = set(logged.get(old.key)).difference(before.get(old.key))
            former.update((entry[1:3], NO_DOT) for entry in unseen if entry[1] in keepers)
            try:
                _, change = draft.write(old.key, old.again(seen, former), writers[writer])
            except InvalidArgument as error:
                _log.error("an update of %r is lost with the restore: %s", old.key, error)
                continue
            if change is not None:
                former[change.dot] = old.dot
                yield change

    while lost:
        if logged.has(lost[0].dot):
            lost.popleft()
        else:
            spans: Spans = {}
            yield Redone(logged.generation, batch_of(again(Layer(logged), spans)), spans)
