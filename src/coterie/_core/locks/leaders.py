"""Functions declared with `@app.leader`, which run only on the node that leads an election."""

import logging
from collections.abc import Awaitable, Callable

import msgspec

from ..kernel.operations import Operations
from .election import Election
from .lease import Lease

_log = logging.getLogger("coterie.coordination")


class LeaderFunction(msgspec.Struct, frozen=True, eq=False):
    """A coroutine function that runs on the leader of the election `name`."""

    name: str
    function: Callable[[Lease], Awaitable[object]]

    async def run(self, operations: Operations) -> None:
        """Become a candidate, call the function once this node leads, and keep leading until cancelled."""
        async with Election(self.name) as lease:
            _log.info("this node is now the leader of %r, with the fencing token %d", self.name, lease.token)
            with operations.begin("lead", self.name, lease):
                await self.function(lease)
            # The work is done. Keep leading, so that no other node repeats it.
            await lease.wait_lost()
