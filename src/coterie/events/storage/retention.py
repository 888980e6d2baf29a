"""Retention: deletes a partition's expired events, except those that are known to be still needed."""

import asyncio
import logging
import math
from typing import Any

from coterie._core.cluster.membership.block import MembershipBlock
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.log import Bounds, Log, Record
from coterie.errors import Unavailable

from ..publishing.publisher import Publisher
from ..topic import BaseTopic, Subscription
from ..views import is_group_of_view
from .dead_letters import deletable_below
from .keys import INBOX, RELAY
from .positions import count_events, find_time

_log = logging.getLogger("coterie.topics")

LEDGER_GROUP = "coterie-ledger"
"""The group that appends events to the ledger of their topic."""
_VALID_S = 600.0
"""How long a reading of the Log's clock is extrapolated with the local monotonic clock."""


class LogClock:
    """Reads the engine's clock by appending an empty record to the topic `<app>:clock`.

    Retention needs it: a single node whose own clock is ahead would delete events that nobody has handled.
    """

    def __init__(self, runtime: Runtime, log: Log) -> None:
        self._log = log
        self._topic = f"{runtime.app.name}:clock"
        self._monotonic = runtime.ports.clock.monotonic
        self._reading = asyncio.Lock()
        self._time = 0.0
        self._read_at = -math.inf

    async def time(self) -> float:
        """Return a lower bound of the Log's time, in seconds since 1970. Raises the Log's errors."""
        log = self._log
        async with self._reading:
            if self._monotonic() - self._read_at > _VALID_S:
                await log.create(self._topic, 1)
                offset = await log.append(self._topic, 0, [Record(b"")])
                records = (await log.read(self._topic, 0, offset, limit=1)).records
                if not records:
                    raise Unavailable(
                        "cannot read the log's time: "
                        f"a record just written to the internal topic {self._topic!r} is missing"
                    )
                self._time = records[0].time
                self._read_at = self._monotonic()
                await log.trim(self._topic, 0, offset)
        return self._time + self._monotonic() - self._read_at


async def trim(runtime: Runtime, topic: BaseTopic[Any], partition: int, log_clock: LogClock) -> float:
    """Delete the events that have expired by both this node's clock and the engine's.

    Returns the expiry time of the oldest event before the deletion, or infinity if the partition was empty.
    """
    publisher = runtime.bindings[Publisher, topic]
    time = runtime.ports.clock.time
    log = publisher.log
    where = (publisher.name, partition)
    bounds = await log.bounds(*where)
    expires = math.inf
    if bounds.first < bounds.next:
        oldest = (await log.read(*where, bounds.first, limit=1)).records
        if oldest:
            expires = oldest[0].time + topic.retention_s
    if expires >= time():
        return expires
    now = min(time(), await log_clock.time())
    expired = Bounds(bounds.first, await find_time(log, *where, now - topic.retention_s))
    end = await deletable_below(runtime, topic, partition, expired)
    needs = {
        group: max(bounds.first, (await publisher.backlog(group, partition)).cursor.committed)
        for group in _groups(runtime, topic)
    }
    # Dead letters are kept for their subscribers. A view or a ledger that missed events would stay wrong.
    all_wait = topic.wait_for_groups or topic._holds_dead_letters
    for group, offset in needs.items():
        if all_wait or is_group_of_view(group) or group.startswith(f"{LEDGER_GROUP}/"):
            end = min(end, offset)
    for group, offset in needs.items():
        lost = count_events(offset, end)
        if lost:
            _log.error(
                "%s has not handled about %d events of partition %d that retention is now deleting. Raise "
                "retention_s, or remove wait_for_groups=False from the topic",
                group, lost, partition,
            )  # fmt: skip
    if end > bounds.first:
        await log.trim(*where, end)
    return expires


def _groups(runtime: Runtime, topic: BaseTopic[Any]) -> list[str]:
    """Return a topic's consumer groups as declared by any node, since nodes may run different versions."""
    members = runtime.block(MembershipBlock).members
    units = set(runtime.app.declared(Subscription))
    for member in members:
        units.update(member.units)
    others = f"{RELAY}/", f"{INBOX}/"
    return sorted(unit for unit in units if unit.endswith(f"/{topic.name}") and not unit.startswith(others))
