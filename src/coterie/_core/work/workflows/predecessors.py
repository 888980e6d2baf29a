"""`Predecessors`: whether the owner of a run is still at it, although it has left the cluster.

That happens in two ways. The engine was away for longer than a lease, and the node of a task is not the
first to be back. Or a step holds the GIL or blocks the loop until its node's lease expires. Once, that looks
like any other failure. But if the next node falls silent too, the step is the likely cause, and would stall
every node in turn. So the others wait for that node, which can still finish the run when it wakes.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

from ...kernel import Runtime
from ...kernel.node_requests import NodeRequest
from ...kernel.stalls import ask_unless_silent
from .records import RunHead
from .workload import THREADS, WORKERS

__all__ = ["Predecessors"]

_log = logging.getLogger("coterie.workflows")

_WORKS_ON = NodeRequest[str, bool]("works on")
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
        """By owner and run, the oldest first."""
        _WORKS_ON.answer(runtime, works_on)

    async def is_at_work(self, head: RunHead) -> bool:
        """Return whether to leave a run to its owner for now."""
        if head.address == self._runtime.address or not (head.takeovers or head.pool in {THREADS, WORKERS}):
            return False
        claim = f"{head.owner}/{head.path}"
        now, since = self._time(), self._waiting_since
        if now > since.get(claim, now) + (_PATIENCE_S if head.takeovers else _REJOIN_S):
            return False
        if (answer := await self._ask(head)) is False or (answer is None and not head.takeovers):
            return False
        if claim not in since and head.takeovers:
            _log.warning(
                "two nodes in a row have fallen silent in the run %s, so this one waits for %s. If a step "
                "blocks the event loop or holds the GIL, move that into a task with process=True",
                head.path,
                head.node,
            )
        since.setdefault(claim, now)
        while now > since[oldest := next(iter(since))] + 10 * _PATIENCE_S:
            del since[oldest]
        return True

    async def _ask(self, head: RunHead) -> bool | None:
        return await ask_unless_silent(self._runtime, _WORKS_ON, head.address, head.path)
