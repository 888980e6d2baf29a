"""Carries Celery's remote control commands to the workers, and implements revocations and purging.

A command is a request to each worker's node, so it travels through the engine. A revocation is also stored,
so that it applies to workers that start later.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import msgspec
from celery.utils.functional import maybe_list
from kombu.matcher import match
from kombu.utils import json

from coterie import App
from coterie._core.cluster.members import members_of
from coterie._core.cluster.node_requests import NodeRequest
from coterie._core.concurrency.background import cancel_and_wait
from coterie._core.ports.context import bound, current
from coterie._core.ranges import DAY_S
from coterie._core.runs.client import Runs
from coterie._core.runs.control import cancel
from coterie._core.runs.filters import Filter
from coterie._core.runs.ready_queues import EXTERNAL
from coterie._core.runs.state import Status
from coterie._core.sql.binding import TablesBinding
from coterie._core.sql.connector import Connectors
from coterie._core.sql.relay import Relay
from coterie.errors import CoterieError

from .messages import CeleryMessage, digest

BUILT_IN_TASK = "celery.backend_cleanup"
"""A task that every Celery app has. A node that offers this task belongs to a Celery worker."""

_BATCH = 100
_RETENTION_S = 400 * DAY_S
"""How long a revocation is stored. It must outlast the `eta` of the revoked task."""
_LATER_MESSAGES_S = 3 * 3600
"""A revocation also covers matching messages that are sent within this time after it, as in Celery."""
_MOVE_OUTBOX_S = 10.0


class AddressedCommand(msgspec.Struct, frozen=True):
    """A Celery remote control command, such as `ping`, and the workers that it is addressed to."""

    content: bytes
    """The command's kombu message as JSON, encoded by the app's payload codec."""
    timeout_s: float
    id: str | None
    """The id that matches the workers' replies to this command, or None if no reply is wanted."""
    destination: list[str]
    pattern: str | None
    matcher: str | None

    def is_for(self, hostname: str) -> bool:
        """Return whether the worker with this name is addressed."""
        if self.destination:
            return hostname in self.destination
        if self.pattern and self.matcher:
            return bool(match(hostname, self.pattern, self.matcher))
        return True


COMMAND = NodeRequest[AddressedCommand, bytes | None]("celery.control")


async def broadcast(command: AddressedCommand) -> list[bytes]:
    """Send a command to all workers, and return the replies that arrive in time."""
    runtime = current().bindings[Runs].runtime
    requests = [
        asyncio.create_task(COMMAND.ask_member(runtime, member, command, timeout_s=command.timeout_s))
        for member in members_of(runtime)
        if BUILT_IN_TASK in member.workflows
    ]
    replies = []
    try:
        for request in asyncio.as_completed(requests):
            with suppress(CoterieError):
                reply = await request
                if reply is not None:
                    replies.append(reply)
            if replies and len(replies) == len(command.destination):
                break  # A health probe must not wait for another worker that hangs.
    finally:
        await cancel_and_wait(requests)
    return replies


class Revocations:
    """Stores when Celery tasks were revoked, by task id or by stamped header."""

    def __init__(self, app: App) -> None:
        self._times = app.map("celery-revocations", float)

    async def add(self, command: Mapping[str, Any]) -> None:
        """Store the task ids or stamped headers that a remote control command revokes, if any."""
        arguments = command["arguments"]
        if command["method"] in {"revoke", "terminate"}:
            keys = [digest(str(task_id)) for task_id in maybe_list(arguments["task_id"]) or ()]
        elif command["method"] == "revoke_by_stamped_headers":
            keys = _stamp_keys(arguments["headers"])
        else:
            return
        now = await current().bindings[Runs].clock.now()
        for first in range(0, len(keys), _BATCH):
            batch = keys[first : first + _BATCH]
            await asyncio.gather(*(self._times.put(key, now, ttl_s=_RETENTION_S) for key in batch))

    async def apply_to(self, message: CeleryMessage, *, sent_at: float) -> bool:
        """Return whether a message is revoked, by its id or by one of its stamps."""
        keys = [digest(message.task_id)]
        if '"stamps": {}' not in message.content:  # Most messages have no stamps, so skip decoding them.
            keys += _stamp_keys(json.loads(message.content)["headers"].get("stamps") or {})
        for key in keys:
            revoked_at = await self._times.get(key)
            if revoked_at is not None and sent_at < revoked_at + _LATER_MESSAGES_S:
                return True
        return False


def _stamp_keys(stamps: Mapping[str, object] | list[str]) -> list[str]:
    if isinstance(stamps, list):  # The command line sends `name=value`.
        return [digest(*stamp.split("=", 1)) for stamp in stamps]
    return [digest(name, value) for name, values in stamps.items() for value in maybe_list(values) or ()]


async def count_queued(queue: str) -> int:
    """Return how many runs wait in a queue."""
    runs = current().bindings[Runs]
    await _move_outboxes(runs)
    return (await runs.storage.count_by_queue()).get((queue, Status.QUEUED), 0)


async def purge(queue: str) -> int:
    """Cancel the Celery tasks that wait in a queue, and return their number."""
    runs = current().bindings[Runs]
    await _move_outboxes(runs)
    cancelled = 0
    async for page in runs.storage.find(Filter(statuses=(Status.QUEUED,), queue=queue)):
        paths = [run.path for run in page if run.routing.pool == EXTERNAL]
        cancelled += sum(await asyncio.gather(*(cancel(runs, path) for path in paths)))
    return cancelled


async def _move_outboxes(runs: Runs) -> None:
    """Start runs for the messages that SQL transactions have left in the table `coterie_outbox`.

    Otherwise an autoscaler would see an empty queue while no node runs, and never start one.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(_MOVE_OUTBOX_S):
            for connector in runs.runtime.app.state(Connectors).values():
                tables = bound(TablesBinding, connector)
                await tables.claim_outbox()
                await Relay(tables, set()).move_all()
