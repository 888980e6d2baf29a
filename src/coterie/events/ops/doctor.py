"""The doctor's checks for topics: brokers, failing publishes, dead letters and lag."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

import msgspec

from coterie._core.cluster.node_requests import TIMEOUT_S
from coterie._core.kernel.runtime import Runtime
from coterie._ops.admin.text import counted, span
from coterie._ops.doctor.backlogs import LAG_S
from coterie._ops.doctor.checks import ENGINE_DOWN, DoctorCheck, DoctorChecks, Finding
from coterie._ops.doctor.diagnosis import MAX_COUNTED, Facts, at_least
from coterie.errors import CoterieError

from ..external.brokers import Brokers
from ..publishing.publisher import Publisher
from ..storage.dead_letters import DeadLetters
from ..topic import BaseTopic, Subscription, Topics
from ..views.windows import LateEvent
from .facts import facts_of

_ENGINE_S = 4.0
"""The time allowed for the engine's reads about one topic. The doctor's overall timeout is a bit longer."""
_LATE_EVENTS = (
    "An event that was too late for its view cannot be replayed, because it would be late again. Drop its "
    "dead letter, and raise late_s if the view should wait longer."
)

CHECKS = DoctorChecks({
    "broker": DoctorCheck(
        "warning", "topics", "coterie topics TARGET {0}",
        "The topic's events are neither handled nor published until this is fixed. Other work continues.",
        causes=ENGINE_DOWN,
    ),
    "publishes_failing": DoctorCheck(
        "warning", "topics", "coterie topics TARGET {0}",
        "The code that publishes gets the error. Events of transactions and steps wait, and are not lost.",
        causes=(*ENGINE_DOWN, "engine_was_away", "engine_slow", "broker"),
        failures=("topic", "attempts to publish to"),
    ),
    "dead_letters": DoctorCheck(
        "warning", "topics", "coterie topics dead-letters show TARGET {0}",
        "These events stay unhandled until you replay them. Other events are not held up.",
        logger="coterie.topics",
    ),
    "lag": DoctorCheck(
        "warning", "topics", "coterie topics TARGET {0}",
        "Its events take effect late. With Kafka or wait_for_groups=False, they are lost if retention "
        "deletes them first. Look for a failing or slow handler.",
        causes=(*ENGINE_DOWN, "no_nodes"),
    ),
    "retention_held": DoctorCheck(
        "warning", "topics", "coterie topics TARGET {0}",
        "No event is lost, but the topic grows until the group catches up. Fix its handler, or remove the "
        "subscription from the program.",
        causes=(*ENGINE_DOWN, "no_nodes"),
    ),
})  # fmt: skip


async def examine(runtime: Runtime, facts: Facts, brokers: Brokers) -> list[Finding]:
    """Return the doctor's findings for the app's topics. An unreadable topic does not hide the rest."""

    async def read(topic: BaseTopic[Any]) -> list[Finding]:
        found: list[Finding] = []
        is_broker_checked = not topic.at
        try:
            async with asyncio.timeout(_ENGINE_S + TIMEOUT_S.get()):
                await brokers.check(topic)
                is_broker_checked = True
                found += await _dead_letters(runtime, topic)
                found += [each async for each in _groups(runtime, facts, topic)]
        except (CoterieError, TimeoutError) as error:
            if is_broker_checked:
                reason = getattr(error, "message", "the engine did not respond in time")
                facts.unread[f"the topic {topic.name}"] = reason
            else:
                reason = str(error) or "its broker did not respond in time"
                found.append(
                    CHECKS.finding("broker", f"The topic {topic.name} is unusable: {reason}", topic.name)
                )
        return found

    topics = {each.topic.name: each.topic for each in runtime.app.declared(Subscription).values()}
    topics |= {name: each for name, each in runtime.app.state(Topics).items() if each.at}
    by_topic = await asyncio.gather(*(read(topics[name]) for name in sorted(topics)))
    return [each for found in by_topic for each in found]


async def _dead_letters(runtime: Runtime, topic: BaseTopic[Any]) -> list[Finding]:
    count = 0
    late_count = 0
    last = None
    async with aclosing(DeadLetters(runtime, topic).open()) as letters:
        while count < MAX_COUNTED and (letter := await anext(letters, None)) is not None:
            count = count + 1
            last = letter
            if dict(letter.stored.record.headers)["error"].startswith(f"{LateEvent.__name__}:"):
                late_count += 1
    if last is None:
        return []
    summary = f"The topic {topic.name} has {at_least(count, 'dead letter')}"
    error = runtime.app._payload_hook.decode_text(dict(last.stored.record.headers)["error"])
    failure = f"The group {last.group} failed with {error}"
    found = CHECKS.finding("dead_letters", f"{summary}. {failure}", topic.name, last.group)
    if late_count == count:
        found = msgspec.structs.replace(found, consequence=_LATE_EVENTS)
    elif late_count:
        consequence = f"{_LATE_EVENTS} The other events stay unhandled until you replay them."
        found = msgspec.structs.replace(found, consequence=consequence)
    return [found]


async def _groups(runtime: Runtime, facts: Facts, topic: BaseTopic[Any]) -> AsyncIterator[Finding]:
    # A group that was removed from the program leaves its offsets behind, and falls behind for ever.
    wanted = set(runtime.app.declared(Subscription))
    for member in facts.members:
        wanted.update(member.units)
    groups = (await facts_of(runtime, topic)).groups
    before = after = {each.group: each for each in groups if f"{each.group}/{topic.name}" in wanted}
    if any((each.oldest_s or 0) >= LAG_S for each in before.values()):
        await asyncio.sleep(TIMEOUT_S.get() / 3)  # A second sample shows whether the lag is growing.
        after = before | {each.group: each for each in (await facts_of(runtime, topic)).groups}
    for name, earlier in before.items():
        group = after[name]
        age_s = group.oldest_s or 0
        if age_s < LAG_S:
            continue
        behind = f"The group {name} is {counted(group.lag, 'event')} and {span(age_s)} behind on {topic.name}"
        behind += _trend(group.lag - earlier.lag)
        if age_s > topic.retention_s and _waits_for_groups(runtime, topic):
            summary = f"{behind}. It holds back the topic's retention of {span(topic.retention_s)}"
            yield CHECKS.finding("retention_held", summary, topic.name, name)
        else:
            yield CHECKS.finding("lag", behind, topic.name, name)


def _trend(growth: int) -> str:
    if not growth:
        return ""
    return f", and its lag is {'growing' if growth > 0 else 'shrinking'}"


def _waits_for_groups(runtime: Runtime, topic: BaseTopic[Any]) -> bool:
    return topic.wait_for_groups and runtime.bindings[Publisher, topic].external is None
