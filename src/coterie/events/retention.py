"""Retention: deletes the events of a partition that are old, unless somebody is known to need them."""

from __future__ import annotations

import logging
import math
from typing import Any

from coterie._core.cluster.membership.block import MembershipBlock
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.log import Bounds

from .dead_letters import expendable_below
from .keys import INBOX, RELAY
from .log_clock import LogClock
from .positions import count_events, find_time
from .publishing import Publisher
from .topic import BaseTopic, Subscription
from .views import is_group_of_view

__all__ = ["LEDGER_GROUP", "trim"]

_log = logging.getLogger("coterie.topics")

LEDGER_GROUP = "coterie-ledger"
"""The group that appends events to the ledger of their topic."""


async def trim(runtime: Runtime, topic: BaseTopic[Any], partition: int, log_clock: LogClock) -> float:
    """Delete the events that have expired by both this node's clock and the engine's.

    Returns when the oldest one that it has found expires: infinite if there was none.
    """
    publisher, time = runtime.bindings[Publisher, topic], runtime.ports.clock.time
    log, where = publisher.log, (publisher.name, partition)
    bounds = await log.bounds(*where)
    oldest = (await log.read(*where, bounds.first, limit=1)).records if bounds.first < bounds.next else ()
    if (expires := oldest[0].time + topic.retention_s if oldest else math.inf) >= time():
        return expires
    now = min(time(), await log_clock.time())
    expired = Bounds(bounds.first, await find_time(log, *where, now - topic.retention_s))
    end = await expendable_below(runtime, topic, partition, expired)
    needs = {
        group: max(bounds.first, (await publisher.backlog(group, partition)).cursor.committed)
        for group in _groups(runtime, topic)
    }
    # The letters of a topic wait for whoever handles them, and a view or a ledger would lack them for ever.
    all_wait = topic.wait_for_groups or topic.holds_dead_letters
    awaited = (
        each for each in needs if all_wait or is_group_of_view(each) or each.startswith(f"{LEDGER_GROUP}/")
    )
    end = min([end, *(needs[group] for group in awaited)])
    for group, offset in needs.items():
        if lost := count_events(offset, end):
            _log.error(
                "%s has yet to handle about %d events of partition %d that retention deletes now. Raise "
                "retention_s, or declare the topic with wait_for_groups=True",
                group, lost, partition,
            )  # fmt: skip
    if end > bounds.first:
        await log.trim(*where, end)
    return expires


def _groups(runtime: Runtime, topic: BaseTopic[Any]) -> list[str]:
    """Return the groups of a topic that this node declares, or any other. It may run another version."""
    members = runtime.block(MembershipBlock).members
    units = {*runtime.app.declared(Subscription), *(unit for each in members for unit in each.units)}
    others = f"{RELAY}/", f"{INBOX}/"
    return sorted(unit for unit in units if unit.endswith(f"/{topic.name}") and not unit.startswith(others))
