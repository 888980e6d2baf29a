"""The simulated engine's `Rows` storage: three eventually consistent replicas."""

from collections import defaultdict
from collections.abc import Iterable, Sequence

from coterie._core.ports.rows import Row

from ..world import World

type _Cell = tuple[int, bool, bytes]
"""A row's state as (version number, is a tombstone, content). When replicas merge, the greater tuple wins."""
_Cells = dict[tuple[bytes, int], _Cell]


class LaggingRows:
    """Three replicas of rows. A write reaches one or two at once, and the others up to `lag_s` later."""

    def __init__(self, world: World, name: str, lag_s: float) -> None:
        self._world = world
        self._label = f"rows/{name}"
        self._lag_s = lag_s
        self._replicas = [defaultdict[str, _Cells](dict) for _ in range(3)]

    def _choose(self, key: str) -> list[_Cells]:
        first = self._world.tape._stream(self._label).below(3)
        return [self._replicas[(first + step) % 3][key] for step in range(3)]

    async def read(self, key: str, *, quorum: bool) -> list[Row]:
        """Return the rows of a key. At a quorum, the two replicas also repair each other."""
        first, second, _ = self._choose(key)
        if quorum:
            _merge(first, second.items())
            _merge(second, first.items())
        return [(*slot, number, content) for slot, (number, is_gone, content) in first.items() if not is_gone]

    async def write(self, key: str, added: Sequence[Row], removed: Sequence[Row], *, quorum: bool) -> None:
        """Add and remove rows."""
        cells = [(row[:2], (row[2], False, row[3])) for row in added]
        cells += [(row[:2], (row[2], True, b"")) for row in removed]
        loop = self._world.loop
        stream = self._world.tape._stream(self._label)
        for rank, replica in enumerate(self._choose(key)):
            if rank < (2 if quorum else 1):
                _merge(replica, cells)
            else:
                loop.call_in_world(loop.time() + stream.uniform(0, self._lag_s), _merge, replica, cells)


def _merge(replica: _Cells, cells: Iterable[tuple[tuple[bytes, int], _Cell]]) -> None:
    for slot, cell in cells:
        replica[slot] = max(cell, replica.get(slot, cell))
