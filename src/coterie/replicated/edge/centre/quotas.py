"""How much of a centre node's memory and time the edges of one principal may take."""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Generator, Iterable
from functools import partial
from types import coroutine
from typing import Any

from ...crdt import CrdtEntries, tree, unpack
from ...merged.state.changes import ReplicaState
from ...merged.state.patches import Entry
from ..shared.protocol import FIRST_WRITER

SHARE = 0.1
"""The part of a node's time that one principal gets on average."""
BURST_S = 3.0
"""The seconds of work that a previously idle principal gets before it is throttled."""
_MAX_PAUSE_S = 40.0
"""The longest delay of a throttled request. It is shorter than an edge's request timeout."""
_OVERHEAD_BYTES = 120
"""About how much memory an entry takes besides its key, its path and its content."""
_MAX_UNCOUNTED = 500


def sizes(key: str, entries: Iterable[Entry]) -> Counter[int]:
    """Estimate the memory that a key's entries use, in bytes for each edge writer."""
    found = Counter[int]()
    for path, writer, _, content in entries:
        if writer >= FIRST_WRITER:
            found[writer] += len(key.encode()) + len(path) + len(content) + _OVERHEAD_BYTES
    return found


class QuotaUsage:
    """The memory that each edge writer uses in one map.

    It is derived from the data, so it survives restarts.
    """

    def __init__(self, log: ReplicaState) -> None:
        self._log = log
        self._bytes = Counter[int]()
        self._initial = enumerate(log.table.copy().items(), 1)
        self._uncounted: dict[str, CrdtEntries] = {}

    def record_change(self, key: str, before: CrdtEntries) -> None:
        """Record that a key has changed. It is counted later, so that a busy key is counted once."""
        self._uncounted.setdefault(key, before)

    def count(self, at_least: int = _MAX_UNCOUNTED) -> None:
        """Update the usage totals for the changed keys, if `at_least` that many keys have changed."""
        if len(self._uncounted) >= at_least:
            for key, before in self._uncounted.items():
                removed, added = tree.difference(before.root, self._log.get(key).root)
                self._bytes.subtract(sizes(key, removed))
                self._bytes.update(sizes(key, added))
            self._uncounted.clear()

    async def by_writer(self) -> Counter[int]:
        """Return the bytes used by each edge writer. The first call scans all keys, yielding in between."""
        for count, (key, packed) in self._initial:
            self._bytes.update(sizes(key, unpack(packed)))
            if count % _MAX_UNCOUNTED == 0:
                await asyncio.sleep(0)
        self.count(0)
        return self._bytes


class TimeBudget:
    """A leaky bucket that limits a principal's CPU time. Even a small request can touch a large value."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._rested_at = monotonic()

    @property
    def pause_s(self) -> float:
        """How long the next request has to wait."""
        return max(0, self._rested_at - self._monotonic() - BURST_S / SHARE)

    def charge(self, work_s: float) -> None:
        """Count time that the node has worked for this principal."""
        now = self._monotonic()
        self._rested_at = min(
            max(self._rested_at, now) + work_s / SHARE, now + BURST_S / SHARE + _MAX_PAUSE_S
        )

    @coroutine
    def metered[T](self, work: Coroutine[Any, Any, T]) -> Generator[object, object, T]:
        """Await `work`, and charge the time for which it runs, but not the time for which it waits."""
        step: Callable[[], object] = partial(work.send, None)
        while True:
            began = self._monotonic()
            try:
                awaited = step()
            except StopIteration as stop:
                result: T = stop.value
                return result
            finally:
                self.charge(self._monotonic() - began)
            try:
                step = partial(work.send, (yield awaited))
            except BaseException as error:  # noqa: BLE001 - passed on to `work`
                step = partial(work.throw, error)
