"""The checks of `coterie doctor` for actors: parked or failing reminders and messages, and hot actors."""

import msgspec

from coterie._core.kernel.runtime import Runtime
from coterie._core.storage.names import unquoted
from coterie._core.storage.reading import pages
from coterie._ops.admin.text import counted
from coterie._ops.doctor.checks import DoctorCheck, DoctorChecks, Finding
from coterie._ops.doctor.diagnosis import MAX_COUNTED, Facts

from .records import UNFINISHED, read_reminder
from .spec import ActorSpec

CHECKS = DoctorChecks({
    "actor_parked": DoctorCheck(
        "warning", "actors", "coterie actors resume-reminder TARGET {0} {1} {2}",
        "The message is not retried until you resume it. If it had an effect, its actor refuses all calls "
        "meanwhile. Correct the cause and resume it. --restart repeats its effects, and cancel-reminder "
        "ends it.",
    ),
    "reminders_failing": DoctorCheck(
        "warning", "actors", "coterie actors reminders TARGET --failing",
        "They are retried, and parked when their attempts are used up. Outages do not count.",
        link="actors",
    ),
    "hot_actor": DoctorCheck(
        "warning", "actors", "coterie actors TARGET",
        "An actor handles one message at a time, so more nodes do not help. Spread its work over more keys.",
        link="actors",
    ),
})  # fmt: skip


class ReminderSummary(msgspec.Struct, frozen=True):
    """A reminder as operators see it. `due` is the time of its next attempt, in seconds since 1970."""

    type: str
    key: str
    name: str
    due: float
    every_s: float | None
    failures: int
    error: str
    """The class name of the last attempt's error. For `Diverged`, the error's message follows."""
    parked: bool
    """Whether retries have stopped until an operator resumes the reminder."""
    outages: int
    """How many attempts in a row have failed because of an outage."""
    id: str


async def find_reminders(
    runtime: Runtime, spec: ActorSpec, prefix: str, limit: int, *, failing: bool, search: str = ""
) -> list[ReminderSummary]:
    found = []
    async for page in pages(runtime.ports.store, prefix):
        for entry in page:
            each = read_reminder(entry.value)
            if search not in each.actor_key and search not in each.error:
                continue
            if each.failures or not (failing or each.is_cleanup):
                name = unquoted(entry.key.rpartition("/")[2])
                summary = ReminderSummary(
                    spec.name, each.actor_key, name, each.next_attempt, each.every_s,
                    each.failures, each.error, each.parked, each.outages, each.id,
                )  # fmt: skip
                found.append(summary)
        if len(found) >= limit:
            break
    return found[:limit]


async def actor_findings(runtime: Runtime, facts: Facts) -> list[Finding]:
    """Return the findings about parked and failing reminders, unfinished messages and hot actors."""
    statuses = {member.name: node.blocks.get("actors", {}) for member, node in facts.nodes.items()}
    reminders: list[ReminderSummary] = []
    if any(status.get("failing_reminders") for status in statuses.values()):  # The scan reads all reminders.
        for spec in runtime.app.declared(ActorSpec).values():
            room = MAX_COUNTED - len(reminders)
            reminders += await find_reminders(runtime, spec, spec._keys.reminders, room, failing=True)
    found = []
    finding = CHECKS.finding
    for each in sorted(reminders, key=lambda each: each.due):
        what = "A message" if each.name == UNFINISHED else f"The reminder {each.name}"
        what = f"{what} of {each.type}[{each.key}]"
        subjects = (each.type, each.key, each.name)
        if each.parked:
            found.append(finding("actor_parked", f"{what} is parked: {each.error}", *subjects))
    all_parked = reminders and all(each.parked for each in reminders)
    for name, status in statuses.items():
        failing = status.get("failing_reminders")
        if failing and not all_parked:
            summary = f"{name} has {counted(failing, 'failing reminder')}"
            found.append(finding("reminders_failing", summary, name))
        hot = status.get("hot")
        if hot:
            found.append(finding("hot_actor", f"{name} has {counted(hot, 'hot actor')}", name))
    return found
