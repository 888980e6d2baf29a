"""Elections: one leader at a time, each with a later token than the one before."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from typing import TYPE_CHECKING

import msgspec

from ...kernel.synchronous import forms
from .coordination import bound
from .lock_machine import Queued, apply_batch
from .locks import Lockable
from .names import checked_name
from .queueing import QueueSpec

__all__ = ["Election", "Leader"]


class Leader(msgspec.Struct, frozen=True):
    """The leader of an election."""

    node: str
    token: int
    """Its fencing token."""
    since: float
    """When it became a candidate, in seconds since 1970 by its own clock."""


class Election(Lockable):
    """A lock whose holder is the leader, which everybody can look up. By default, candidates never time out.

        async with app.election("billing") as lease:    # the body begins when this task leads
            ...

    Candidates lead in the order in which they came. When a leader leaves, the next one leads at once; when it
    dies, as soon as its lease has expired.
    """

    def __init__(self, name: str, *, wait_s: float | None = None) -> None:
        super().__init__(QueueSpec("election", checked_name("an election", name)), wait_s)

    if TYPE_CHECKING:

        @property
        def sync(self) -> forms.BlockingElection: ...

    async def leader(self) -> Leader | None:
        """Return the present leader, or None."""
        return _first(await bound().queues.requests(self._spec))

    async def candidates(self) -> list[str]:
        """Return the names of all candidates, the leader first and then in their order."""
        requests = await bound().queues.requests(self._spec)
        return [each.request.node for each in sorted(requests, key=lambda each: each.version)]

    async def watch(self) -> AsyncGenerator[Leader | None, None]:
        """Yield the present leader, then each change. Endless; raises `Unavailable` when the Store does."""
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
                last, first = leader, False


def _first(queue: Iterable[Queued]) -> Leader | None:
    first = min(queue, key=lambda each: each.version, default=None)
    return None if first is None else Leader(first.request.node, first.version, first.request.since)
