"""The doctor's rules for code that hangs, and for the schedules that it blocks. No I/O."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from coterie._core.cluster.membership import Member
from coterie._core.effects.stalls import Stall, StalledWork

from ..admin.text import listed, span
from ..reports.health import Health
from .checks import CHECKS, Finding, pointing_to


class BlockedSchedule(NamedTuple):
    """A schedule that skips its ticks because of `run`. `stall` says where that hangs, if it does."""

    name: str
    run: str
    since: float
    stall: Stall | None


def hung_code(health: Mapping[Member, Health], now: float) -> Iterator[Finding]:
    """Yield a finding for each function that hangs, and for the nodes that have no other threads."""
    by_function = defaultdict[str, list[StalledWork]](list)
    for work in (work for each in health.values() for work in each.stalled):
        if work.stall.hang is not None:
            by_function[work.stall.waits_for].append(work)
    for waits_for, works in by_function.items():
        oldest = min(works, key=lambda each: each.stall.since)
        hangs = [work.stall.hang for work in works if work.stall.hang is not None]
        summary = f"Work has waited {span(now - oldest.stall.since)} for {waits_for}: {oldest.name}"
        if others := len(works) - 1 + sum(work.others for work in works):
            summary += f", and {others:,} more"
        summary += f"; {oldest.stall.error}"
        if any(hang.holds_up for hang in hangs):
            summary += ". Other work has waited for these threads"
        nodes = sorted({hang.node for hang in hangs if hang.needs_restart})
        if nodes:
            summary += f". It cannot be interrupted: to end it, kill and restart {listed(nodes)}"
        found = pointing_to(oldest, CHECKS.finding("code_hangs", summary, waits_for))
        is_urgent = any(hang.holds_up and hang.is_overdue for hang in hangs)
        yield replace(found, urgency="critical") if is_urgent else found
    if names := sorted(member.name for member, each in health.items() if each.has_only_hung_threads):
        found = CHECKS.finding("threads_hung", f"Hung attempts hold all threads of {listed(names)}", *names)
        is_urgent = any(
            work.stall.hang and work.stall.hang.is_overdue for each in by_function.values() for work in each
        )
        yield found if is_urgent else replace(found, urgency="warning")


def blocked_schedules(blocked: Iterable[BlockedSchedule], now: float) -> Iterator[Finding]:
    """Yield a finding for each schedule. It is urgent once the run that blocks it hangs."""
    for name, run, since, stall in blocked:
        summary = f"The schedule {name} has skipped its ticks for {span(now - since)}, because {run} goes on"
        if stall is None or stall.hang is None or not stall.hang.is_overdue:
            yield CHECKS.finding("schedule_blocked", summary, run)
        else:
            summary += f". That run hangs; {stall.error}"
            yield replace(CHECKS.finding("schedule_blocked", summary, run), urgency="critical")
