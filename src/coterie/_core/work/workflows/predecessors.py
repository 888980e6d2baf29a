"""`Predecessors`: whether the node that has worked on a run is still at it, although it no longer owns it.

That happens in three ways. A run was cancelled, and a thread of its step goes on: the undo must not overtake
it. Or the engine was away for longer than a lease, and the node of a task is not the first to be back. Or a
step holds the GIL or blocks the loop until its node's lease expires. Once, that looks like any other
failure. But if the next node falls silent too, the step is the likely cause, and would stall every node in
turn. So the others wait for that node, which can still finish the run when it wakes.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

from ...kernel import Runtime
from ...kernel.members import members_of
from ...kernel.questions import Question
from ...kernel.stalls import ask_unless_silent
from .records import Head, Status

__all__ = ["Predecessors"]

_log = logging.getLogger("coterie.workflows")

_WORKS_ON = Question[str, bool]("works on")
_PATIENCE_S = 60.0
"""How long the second node that has fallen silent in a run may take to wake."""
_REJOIN_S = 10.0
"""How long a node that has lost its lease, and still answers, may take to join the cluster again."""


class Predecessors:
    """Asks other nodes about runs, and answers them with `works_on`, which gets the path of a run."""

    def __init__(self, runtime: Runtime, works_on: Callable[[str], Awaitable[bool]]) -> None:
        self._runtime = runtime
        self._time = runtime.ports.clock.monotonic
        self._waiting_since: dict[str, float] = {}
        """By the claim to a run, the oldest first."""
        _WORKS_ON.answer(runtime, works_on)

    async def is_at_work(self, head: Head, *, is_pooled: bool) -> bool:
        """Return whether to leave a run alone for now. If it `is_pooled`, it has a thread or a worker."""
        if head.address in {"", self._runtime.address}:
            return False
        if head.status is Status.RUNNING:
            return (head.takeovers > 0 or is_pooled) and await self._may_wake(head)
        if head.cause is None or head.idle:
            return False
        is_member = any(node.address == head.address for node in members_of(self._runtime))
        return is_member and await self._ask(head) is True

    async def _may_wake(self, head: Head) -> bool:
        now, since = self._time(), self._waiting_since
        if now > since.get(head.claim, now) + (_PATIENCE_S if head.takeovers else _REJOIN_S):
            return False
        if (answer := await self._ask(head)) is False or (answer is None and not head.takeovers):
            return False
        if head.claim not in since and head.takeovers:
            _log.warning(
                "two nodes in a row have fallen silent in the run %s, so this one waits for %s. If a step "
                "blocks the event loop or holds the GIL, move that into a task with process=True",
                head.path,
                head.node,
            )
        since.setdefault(head.claim, now)
        while now > since[oldest := next(iter(since))] + 10 * _PATIENCE_S:
            del since[oldest]
        return True

    async def _ask(self, head: Head) -> bool | None:
        return await ask_unless_silent(self._runtime, _WORKS_ON, head.address, head.path)
