"""Admin operations on schedules: list due times and tick outcomes, and pause or trigger a schedule."""

from contextlib import aclosing
from typing import Literal

import msgspec

from coterie._core.errors import InvalidArgument, NotFound, most_similar
from coterie._core.kernel.runtime import Runtime
from coterie._core.runs.controls import Controls
from coterie._core.schedules import Schedule, Schedules, StoredSchedule, TickRecord, TickStatus
from coterie._core.schedules.cron import Cron, Every
from coterie._core.schedules.description import in_words
from coterie._core.schedules.inspection import ScheduleState, schedule_states
from coterie._core.schedules.policy import SchedulePolicy

from .registry import action, query
from .runs import runs_of

_MAX_STORED = 100
"""The most stored schedules to list per workflow. A search finds the others."""


class TickSummary(msgspec.Struct, frozen=True, kw_only=True):
    """A tick and its outcome. Times are in seconds since 1970."""

    tick: float
    run: str | None
    """The path of its run, if it has one."""
    outcome: TickStatus
    node: str | None
    node_gone: bool
    started: float | None
    took_s: float | None
    attempt: int
    tries: int
    ticks: int
    """How many ticks this row covers: more than one if several consecutive ticks were missed."""
    error: str | None


class When(msgspec.Struct, omit_defaults=True):
    """When a schedule is due: in words, and as it was declared."""

    words: str
    every_s: float | None = None
    cron: str | None = None
    tz: str | None = None


class ScheduleSummary(msgspec.Struct, frozen=True, kw_only=True):
    """A schedule with its latest ticks, the newest last. `ticks` counts them by outcome."""

    name: str
    when: When
    policy: SchedulePolicy
    next: float | None
    paused: bool
    held_by: str | None
    """The paused queue that keeps its ticks from running, if any."""
    scheduled: bool
    """Whether the schedule has a stored record. False until a node of the app has run."""
    running: list[TickSummary]
    ticks: dict[str, int]
    history: list[TickSummary]


class ScheduleList(msgspec.Struct, frozen=True):
    """The schedules at the time `now`."""

    now: float
    schedules: list[ScheduleSummary]
    more: bool = False
    """Whether there are more stored schedules than are listed."""


async def find_schedule(runtime: Runtime, name: str) -> Schedule:
    """Return the schedule called `name`, or raise `NotFound`. A stored schedule is called `WORKFLOW:ID`."""
    known = runtime.app.declared(Schedule)
    if name in known:
        return known[name]
    workflow, _, id_ = name.partition(":")
    if (stored := runtime.app.declared(Schedules).get(workflow)) is not None:
        if definition := await stored._definition_of(id_):
            return StoredSchedule(stored._target, id_, definition)
        raise stored._not_found(id_)
    near = most_similar(name, known)
    hint = "it declares no schedules; use @app.every(seconds) or @app.cron('0 3 * * *')"
    if near:
        hint = f"did you mean {near}?"
    elif known:
        hint = f"declared schedules: {', '.join(sorted(known))}"
    raise NotFound(f"the app {runtime.app.name!r} has no schedule {name!r}", hint=hint)


@query("schedules list")
async def schedules(runtime: Runtime, name: str | None = None, *, search: str = "") -> ScheduleList:
    """Return the schedules whose names contain `search`, or the one called `name`."""
    if name is None:
        chosen, more = await _listed(runtime, search.casefold())
    else:
        chosen = [await find_schedule(runtime, name)]
        more = False
    controls = await runs_of(runtime).controls.read() if chosen else Controls()
    summaries = [_summary(state, controls) for state in await schedule_states(chosen)]
    return ScheduleList(round(runtime.ports.clock.time(), 3), summaries, more)


async def _listed(runtime: Runtime, search: str) -> tuple[list[Schedule], bool]:
    """Return the first matching schedules, and whether there are more."""
    found = [each for each in runtime.app.declared(Schedule).values() if search in each.name.casefold()]
    more = False
    for workflow, stored in runtime.app.declared(Schedules).items():
        most = len(found) + _MAX_STORED
        async with aclosing(stored._records()) as records:
            async for id_, record in records:
                if search not in f"{workflow}:{id_}".casefold():
                    continue
                if len(found) == most:
                    more = True
                    break
                found.append(StoredSchedule(stored._target, id_, record.definition))
    return found, more


def _summary(state: ScheduleState, controls: Controls) -> ScheduleSummary:
    declared = state.schedule._timing
    when = When(in_words(declared))
    if isinstance(declared, Every):
        when.every_s = declared.seconds
    elif isinstance(declared, Cron):
        when.cron = declared.expression
        when.tz = declared.zone
    return ScheduleSummary(
        name=state.schedule.name,
        when=when,
        policy=state.schedule.policy,
        next=None if state.paused else state.next_tick,
        paused=state.paused,
        held_by=state.queue if controls.is_paused(state.queue) else None,
        scheduled=state.record is not None,
        running=[_tick(state, run) for run in state.running],
        ticks=state.counts,
        history=[_tick(state, run) for run in state.history],
    )


def _tick(state: ScheduleState, run: TickRecord) -> TickSummary:
    return TickSummary(
        tick=run.tick,
        run=run.run or None,
        outcome=run.status,
        node=run.node or None,
        node_gone=state.orphaned(run),
        started=None if run.status in {TickStatus.MISSED, TickStatus.SKIPPED} else run.started,
        took_s=round(run.ended - run.started, 6) if run.ended else None,
        attempt=run.attempt,
        tries=run.tries,
        ticks=run.count,
        error=run.error or None,
    )


@action(
    "schedules pause",
    title="Pause {name}?",
    consequence="No node begins another tick until you resume it. Runs in progress continue.",
    done="{name} is paused.",
    json=lambda given: {"schedule": given.name, "paused": True},
)
async def pause_schedule(runtime: Runtime, name: str) -> None:
    """Start no further ticks of the schedule until it is resumed. Runs in progress continue.

    Examples:
        coterie schedules pause shop:app close_the_day
    """
    await (await find_schedule(runtime, name)).pause()


@action(
    "schedules resume",
    title="Resume {name}?",
    consequence="It continues with its next tick. Ticks that were due during the pause do not run.",
    done="{name} continues with its next tick.",
    json=lambda given: {"schedule": given.name, "paused": False},
)
async def resume_schedule(runtime: Runtime, name: str) -> None:
    """Resume a paused schedule at its next tick. For missed ticks, see `coterie schedules backfill`.

    Examples:
        coterie schedules resume shop:app close_the_day
    """
    await (await find_schedule(runtime, name)).resume()


@action(
    "schedules run",
    title="Run {name} now?",
    consequence="One node begins an extra run. The schedule stays as it is.",
    done="A node is about to run {name}.",
    json=lambda given: {"schedule": given.name, "requested": True},
)
async def run_schedule(runtime: Runtime, name: str, *, key: str = "") -> None:
    """Have a node begin one extra run of the schedule now. The regular ticks stay as they are.

    Options:
        --key: An idempotency key. Repeating the command with the same key begins no further run.

    Examples:
        coterie schedules run shop:app close_the_day
    """
    await (await find_schedule(runtime, name)).trigger(key=key)


@action(
    "schedules unpark",
    title="Let this tick of {name} {how}?",
    consequence="Some of its effects have happened. A retry performs only the rest, "
    "unless it is a restart or the code is repeatable. If you end it, it stays half done.",
    done="The tick {tick} of {name} is about to {how}.",
    json=lambda given: {"schedule": given.name, "tick": given.tick, "how": given.how},
)
async def unpark_tick(
    runtime: Runtime, name: str, tick: float, *, how: Literal["retry", "end"] = "retry", restart: bool = False
) -> None:
    """Retry or end a parked tick. TICK is its time in seconds since 1970: see `schedules --json`.

    Options:
        --how: Retry the tick where it stopped, or end it unfinished.
        --restart: Retry it from the top with an empty journal, which repeats its effects.

    Examples:
        coterie schedules unpark shop:app close_the_day 1795140000
        coterie schedules unpark shop:app close_the_day 1795140000 --how end
    """
    if restart and how == "end":
        raise InvalidArgument("--restart cannot be combined with --how end")
    schedule = await find_schedule(runtime, name)
    await schedule.unpark(tick, "restart" if restart else how)
