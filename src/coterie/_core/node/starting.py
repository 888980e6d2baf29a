"""Starts a node during an outage. A process that exited instead would be restarted later and later."""

import asyncio
import logging
from collections.abc import Callable

from ..concurrency.background import backoff_s, wait_at_most
from ..errors import Unavailable
from .node import Node

_log = logging.getLogger("coterie.node")

_LONGEST_PAUSE_S = 2.0
_REPORT_S = 30.0


async def start_despite_outage(
    new_node: Callable[[], Node], stop: asyncio.Event, *, owns_process: bool = False
) -> Node | None:
    """Return a started node, as soon as its engine and its databases can be reached.

    If it `owns_process`, it ends the process when its event loop stays blocked.

    Returns None if `stop` is set before that. Raises the errors of `Node.start`, except `Unavailable`.
    """
    time = asyncio.get_running_loop().time
    report_at = time()
    failures = 0
    while not stop.is_set():
        try:
            node = new_node()
            node._owns_process = owns_process
            return await _start(node, stop)
        except Unavailable as error:
            if time() >= report_at:
                report_at = time() + _REPORT_S
                _log.error("the node cannot start yet, and keeps trying: %s", error)
        failures += 1
        await wait_at_most(stop, backoff_s(failures, first_s=0.1, longest_s=_LONGEST_PAUSE_S))
    return None


async def _start(node: Node, stop: asyncio.Event) -> Node | None:
    """Start `node` in this task, in which the handles must work afterwards."""
    starting = asyncio.timeout(None)

    async def interrupt() -> None:
        await stop.wait()
        if not node.id:  # A node with an id may have accepted a call, so it must start, and then drain.
            starting.reschedule(0)

    try:
        async with starting:
            interrupting = asyncio.create_task(interrupt())
            try:
                await node.start()
            finally:
                interrupting.cancel()
    except TimeoutError:
        if not starting.expired():
            raise
        return None
    return node
