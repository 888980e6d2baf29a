"""`coterie schedules`: lists schedules with their next tick, current node and history, and backfills."""

from datetime import UTC, datetime
from functools import partial
from typing import Annotated

import msgspec
from msgspec import Meta

from coterie._core.kernel.runtime import Runtime

from ..admin.schedules import ScheduleSummary, TickSummary, find_schedule, schedules
from .generator import CliProgram, command
from .output import OutputRow, echo, moment, pick, print_json, print_rows, span, suggested


@command("schedules list")
def list_schedules(
    program: CliProgram, name: str | None = None, *, history: Annotated[int, Meta(ge=1)] | None = None
) -> None:
    """Show the `@app.every` and `@app.cron` schedules of TARGET: next tick, current node, last result.

    With NAME or --history, list ticks, the newest last. Each schedule retains its latest 50 ticks, plus any
    that are in progress or parked. Consecutive ticks that no node was available for form one entry.

    No node has to be running, because this command reads the store. Times are UTC, by the nodes' clocks.
    Schedules that code has added are named WORKFLOW:ID, and only the first 100 of each workflow are listed.

    Options:
        --history N: The last N ticks. With NAME, the default is all.

    Examples:
        coterie schedules examples/shop.py
        coterie schedules shop:app close_the_day               # one schedule in detail
        coterie schedules shop:app close_the_day --history 5   # the last five ticks
        coterie schedules shop:app --history 3 --json
    """
    found = program.run(partial(schedules, name=name))
    latest = [
        msgspec.structs.replace(each, history=each.history[-(history or 0) :]) for each in found.schedules
    ]
    if program.json:
        print_json({"now": found.now, "schedules": latest})
    elif name is not None:
        _show_one(latest[0], found.now)
    else:
        print_rows(
            (_row(schedule, found.now) for schedule in found.schedules),
            f"The app {program.app.name!r} declares no schedules.",
        )
        if found.more:
            echo("There are more stored schedules. Name one to see it.")
        if history is not None and latest:
            _show_history(latest, found.now)


@command("schedules backfill", acts=True)
def backfill(
    program: CliProgram, name: str, *, since: datetime, until: datetime, repeat: bool = False
) -> None:
    """Start a run of the task or workflow NAME for each past tick that has no run.

    Options:
        --since: The start of the period, in UTC (inclusive).
        --until: The end of the period, in UTC (exclusive).
        --repeat: Also start ticks that are older than the retention of runs, although they may have run.

    Examples:
        coterie schedules backfill shop:app report --since 2026-12-01 --until 2026-12-08
    """
    times = since.replace(tzinfo=UTC), until.replace(tzinfo=UTC)

    async def start(runtime: Runtime) -> int:
        return await (await find_schedule(runtime, name)).backfill(*times, repeat=repeat)

    ticks = program.run(start)
    program.report(f"{name} has a run for each of these {ticks} ticks", schedule=name, ticks=ticks)


def _row(schedule: ScheduleSummary, now: float) -> OutputRow:
    last: OutputRow = {"last_run": "never", "took_s": None, "node": None, "outcome": None}
    for run in schedule.history:
        if run.took_s is not None:
            last = {"last_run": run.started, **pick(run, "took_s node"), "outcome": _outcome(run)}
    running = "; ".join(_runner(run, now) for run in schedule.running) or "nobody"
    first = {
        "schedule": schedule.name,
        "when": schedule.when.words,
        "next": _next(schedule, now),
        "runs_now": running,
    }
    return {**first, **last, "ticks_kept": [f"{count} {status}" for status, count in schedule.ticks.items()]}


def _show_one(schedule: ScheduleSummary, now: float) -> None:
    policy = schedule.policy
    expression = f"  ({schedule.when.cron})" if schedule.when.cron else ""
    echo(f"{schedule.name}: {schedule.when.words}{expression}")
    echo(
        f"missed: {policy.missed}, overlap: {policy.overlap}, crashed: {policy.crashed}, "
        f"grace: {policy.grace_s:g} s"
    )
    echo(f"next: {_next(schedule, now)}")
    for run in schedule.running:
        echo(f"runs now: {_runner(run, now)}")
    for run in schedule.history:
        if run.outcome == "parked":
            unpark = f"coterie schedules unpark TARGET {schedule.name} {run.tick}"
            echo(f"parked: {moment(run.tick)}; see `{suggested(unpark)}`")
    if not schedule.history:
        echo("No tick was due yet." if schedule.scheduled else "No node of the app has run yet.")
        return
    _show_history([schedule], now)


def _show_history(found: list[ScheduleSummary], now: float) -> None:
    echo("")
    print_rows({"schedule": each.name, **_tick(run, now)} for each in found for run in each.history)


def _tick(run: TickSummary, now: float) -> OutputRow:
    row = {**pick(run, "tick started"), "took": _took(run, now), **pick(run, "node attempt tries")}
    if run.started is None:
        row |= {"attempt": None, "tries": None}
    return row | {"outcome": _outcome(run), "error": run.error}


def _next(schedule: ScheduleSummary, now: float) -> str:
    if schedule.next is None:
        return "paused"
    if schedule.held_by is not None:
        return f"held: the queue {schedule.held_by} is paused"
    away = f"in {span(schedule.next - now)}" if schedule.next >= now else f"{span(now - schedule.next)} late"
    return f"{moment(schedule.next)} ({away})"


def _runner(run: TickSummary, now: float) -> str:
    return f"{run.node}, which is gone" if run.node_gone else f"{run.node} for {_took(run, now)}"


def _outcome(run: TickSummary) -> str:
    text = run.outcome.value
    if run.ticks > 1:
        text += f" ({run.ticks} ticks)"
    if run.node_gone:
        text += " (its node is gone)"
    return text


def _took(run: TickSummary, now: float) -> str:
    if run.started is None:
        return ""
    return span(now - run.started if run.took_s is None else run.took_s)
