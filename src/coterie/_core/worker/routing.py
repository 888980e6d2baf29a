"""Decides whether this node has the code for a run, and sets aside the runs for which no node has."""

import logging
from typing import Any, NamedTuple

from ..replay.definition import Definitions
from ..runs import transitions
from ..runs.client import Runs
from ..runs.control import terminate
from ..runs.ready_queues import Need, ReadyQueue
from ..runs.state import RunRecord, StoredRun
from .capacity import Capacity

_log = logging.getLogger("coterie.workflows")


class CheckedArguments(NamedTuple):
    """What the check of a run has read, so that its execution need not read that again."""

    encoded: bytes
    decoded: dict[str, Any]


class Router:
    """Checks for both fetchers whether this node has a run's code, and moves the unroutable runs."""

    def __init__(self, runs: Runs, capacity: Capacity) -> None:
        self._runs = runs
        self._capacity = capacity
        self._definitions = runs.runtime.bindings[Definitions]
        self._last_warnings: dict[str, str] = {}
        """By workflow, the reason that was last logged. Each poll finds the same runs again."""

    async def move_out_of_the_way(self, ready: ReadyQueue, stored: StoredRun) -> bool:
        """Keep a run whose code this node lacks from holding up other runs. Return whether it was moved."""
        run = stored.run
        if run.workflow in self._definitions:
            if ready.need is not Need.SLOT:  # Only a queue with slots is blocked by the runs at its front.
                return False
        elif self._runs.hints.nodes_serving(ready, run.workflow):
            return False
        if ready.need is Need.ANY_NODE:  # The run has not begun, so it can end without its code.
            await terminate(self._runs, run.path)
        else:
            await self._runs.replace(stored, transitions.set_unroutable(run, is_unroutable=True))
        return True

    async def route_again(self, stored: StoredRun) -> bool:
        """Return an unroutable run to its queue, if this node can claim it from there. Return whether so."""
        if not self._capacity.serves(stored.run.routing.queue) or not await self.has_code_for(stored.run):
            return False
        routable = transitions.set_unroutable(stored.run, is_unroutable=False)
        await self._runs.replace(stored, routable)
        self._runs.hints.announce(routable)
        return True

    async def has_code_for(self, run: RunRecord) -> bool:
        """Return whether this version of the application knows a run's workflow, arguments and patches."""
        return await self.checked_arguments(run) is not None

    async def checked_arguments(self, run: RunRecord) -> CheckedArguments | None:
        """Return the arguments of a run, or None unless this node `has_code_for` it."""
        if run.workflow not in self._definitions:
            return None
        arguments = await self._runs.payloads(run.path).read(run.request.arguments)
        try:
            decoded = self._definitions[run.workflow].of(run).check(arguments, run.request.patches)
        except Exception as error:  # noqa: BLE001 - a validator that fails must not hold up other runs
            if not run.wait.is_unroutable and self._last_warnings.get(run.workflow) != str(error):
                self._last_warnings[run.workflow] = str(error)
                _log.warning(
                    "this node cannot continue the run %s, and leaves it to another version of the "
                    "program: %s",
                    run.path,
                    error,
                )
            return None
        return CheckedArguments(arguments, decoded)
