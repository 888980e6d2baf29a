"""Optional reporting of how full an engine's queues and pools are."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple, Protocol, runtime_checkable

import msgspec


class Usage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How full a queue or pool is.

    If several have the same `queue` and `name`, a node reports the fullest.
    """

    queue: str
    """The kind of queue or pool, such as `engine`."""
    name: str
    used: float
    limit: float

    @property
    def ratio(self) -> float:
        """The fraction in use: 0 when empty, 1 when full."""
        return self.used / self.limit if self.limit else 0.0


@runtime_checkable
class HasQueues(Protocol):
    """An engine, `Store`, `Log`, `Listener` or `Participant` that reports its queues and pools."""

    def queues(self) -> Iterable[Usage]:
        """Return the current usage of each queue and pool, without I/O."""
        ...


class ConnectionUsage(NamedTuple):
    """How many connections a server allows, and how many of them one node needs."""

    allowed: int
    idle: int
    busy: int


def queues_of(*parts: object) -> Iterator[Usage]:
    """Yield the queue usage of each of `parts` that implements `HasQueues`."""
    for part in parts:
        if isinstance(part, HasQueues):
            yield from part.queues()
