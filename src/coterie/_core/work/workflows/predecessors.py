"""Decides whether the owner of a run is still working on it, although the owner has left the cluster.

This happens in two ways. Either the engine was down for longer than a lease, and the node that runs a task is
not the first to rejoin. Or a step holds the GIL or blocks the event loop until its node's lease expires. The
first time, a blocked node looks like any other failure. But if the next owner goes silent too, the step is
the likely cause, and it would stall every node in turn. So the other nodes wait for that second owner, which
can still finish the run when it wakes up.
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
_SILENT_OWNER_WAIT_S = 60.0
"""How long to wait for the second owner in a row that has gone silent during a run."""
_REJOIN_S = 10.0
"""How long to wait for a node that has lost its lease, but still responds, to rejoin the cluster."""


class Predecessors:
    """Asks departed owners whether they still work on a run, and responds to the same request.

    `works_on` provides this node's response. It is called with the path of the run.
    """

    def __init__(self, runtime: Runtime, works_on: Callable[[str], Awaitable[bool]]) -> None:
        self._runtime = runtime
        self._time = runtime.ports.clock.monotonic
        self._waiting_since: dict[str, float] = {}
        """When this node began to wait for each owner and run, oldest first."""
        _WORKS_ON.answer(runtime, works_on)

    async def is_at_work(self, head: RunHead) -> bool:
        """Return whether to leave a run to its owner for now."""
        if head.address == self._runtime.address or not (head.takeovers or head.pool in {THREADS, WORKERS}):
            return False
        claim = f"{head.owner}/{head.path}"
        now, since = self._time(), self._waiting_since
        if now > since.get(claim, now) + (_SILENT_OWNER_WAIT_S if head.takeovers else _REJOIN_S):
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
        while now > since[oldest := next(iter(since))] + 10 * _SILENT_OWNER_WAIT_S:
            del since[oldest]
        return True

    async def _ask(self, head: RunHead) -> bool | None:
        return await ask_unless_silent(self._runtime, _WORKS_ON, head.address, head.path)
