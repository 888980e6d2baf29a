"""Leader elections: one leader at a time, each with a higher fencing token than its predecessor."""

from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from datetime import timedelta
from typing import TYPE_CHECKING

import msgspec

from ..concurrency.synchronous import sync_types
from .coordination import bound
from .lock_machine import Queued, apply_batch
from .locks import Lockable
from .names import checked_name
from .queueing import QueueSpec


class Leader(msgspec.Struct, frozen=True):
    """The leader of an election."""

    node: str
    token: int
    """The leader's fencing token."""
    since: float
    """When the leader became a candidate, in seconds since 1970 by its own clock."""


class Election(Lockable):
    """A lock whose holder is the leader, which any node can look up. By default, candidates never time out.

        async with app.election("billing") as lease:    # the body begins when this task leads
            ...

    Candidates become the leader in order of arrival. When a leader steps down, the next candidate takes over
    immediately. When a leader dies, the next candidate takes over as soon as the leader's lease has expired.
    """

    def __init__(self, name: str, *, wait_s: float | timedelta | None = None) -> None:
        super().__init__(QueueSpec("election", checked_name("an election", name)), wait_s)

    if TYPE_CHECKING:

        @property
        def sync(self) -> sync_types.BlockingElection:
            """The same object for code that is not `async`. Its methods block."""
            ...

    async def leader(self) -> Leader | None:
        """Return the current leader, or None."""
        return _first(await bound().queues.requests(self._spec))

    async def candidates(self) -> list[str]:
        """Return the node names of all candidates in queue order, starting with the leader."""
        requests = await bound().queues.requests(self._spec)
        return [each.request.node for each in sorted(requests, key=lambda each: each.version)]

    async def watch(self) -> AsyncGenerator[Leader | None]:
        """Yield the current leader, then every change, forever. Raises `Unavailable` if the Store does."""
        queues = bound().queues
        prefix = queues.entries(self._spec)
        queue: dict[str, Queued] = {}
        last: Leader | None = None
        async with aclosing(queues.store.watch(prefix)) as batches:
            first = True
            async for batch in batches:
                apply_batch(queue, batch, prefix)
                leader = _first(queue.values())
                if first or leader != last:
                    yield leader
                last = leader
                first = False


def _first(queue: Iterable[Queued]) -> Leader | None:
    first = min(queue, key=lambda each: each.version, default=None)
    if first is None:
        return None
    return Leader(first.request.node, first.version, first.request.since)
