"""How full queues and pools are. Engines may report that, and do not have to."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple, Protocol, runtime_checkable

import msgspec

__all__ = ["ConnectionUsage", "HasQueues", "Usage", "queues_of"]


class Usage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How full one queue or pool is. Of several with the same names, a node reports the fullest."""

    queue: str
    """What kind it is, such as `engine`. docs/metrics.md lists the kinds."""
    name: str
    used: float
    limit: float

    @property
    def ratio(self) -> float:
        """0 when it is empty, 1 when it is full."""
        return self.used / self.limit if self.limit else 0.0


@runtime_checkable
class HasQueues(Protocol):
    """An engine, `Store`, `Log`, `Listener` or `Participant` that reports its queues and pools."""

    def queues(self) -> Iterable[Usage]:
        """Return how full each one is now, without I/O."""
        ...


class ConnectionUsage(NamedTuple):
    """How many connections a server allows, and how many of them one node needs."""

    allowed: int
    idle: int
    busy: int


def queues_of(*parts: object) -> Iterator[Usage]:
    """Yield the queues of those `parts` that report any."""
    for part in parts:
        if isinstance(part, HasQueues):
            yield from part.queues()
