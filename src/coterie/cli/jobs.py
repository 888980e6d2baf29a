"""`coterie jobs`: what is scheduled, when it is due, who runs it now, and what became of its latest ticks."""

from __future__ import annotations

from datetime import UTC, datetime
from functools import partial
from typing import Annotated

import msgspec
from msgspec import Meta

from ..gateway.admin.jobs import JobSummary, TickSummary, find_job, jobs
from ..kernel import Runtime
from .generator import Program, command
from .output import Row, echo, moment, pick, print_json, print_rows, span

__all__ = ["backfill", "list_jobs"]


@command("jobs list")
def list_jobs(
    program: Program, name: str | None = None, *, history: Annotated[int, Meta(ge=1)] | None = None
) -> None:
    """Show what TARGET runs by `@app.every` and `@app.cron`: when, who runs it now, and how it went.

    With NAME, or with --history, it lists ticks, the newest last. The latest 50 of each are kept, and those
    under way or parked; ticks in a row that nobody was there for are one entry. No node need run: this reads
    the store. Times are UTC, by the clocks of the nodes. Of the schedules that code has added, it lists the
    first 100 of each workflow. Their names are WORKFLOW:ID.

    Options:
        --history N: The last N ticks; of NAME by default all.

    Examples:
        coterie jobs examples/shop.py
        coterie jobs shop:app close_the_day               # all that is known of one
        coterie jobs shop:app close_the_day --history 5   # the last five ticks
        coterie jobs shop:app --history 3 --json
    """
    found = program.run(partial(jobs, name=name))
    latest = [msgspec.structs.replace(job, history=job.history[-(history or 0) :]) for job in found.jobs]
    if program.json:
        print_json({"now": found.now, "jobs": latest})
    elif name is not None:
        _show_one(latest[0], found.now)
    else:
        print_rows(
            (_row(job, found.now) for job in found.jobs), f"The app {program.app.name!r} schedules nothing."
        )
        if history is not None and latest:
            _show_history(latest, found.now)


@command("jobs backfill")
def backfill(program: Program, name: str, *, since: datetime, until: datetime) -> None:
    """Start the runs of the workflow NAME for all past ticks that have none.

    Runs that ended more than a week ago are forgotten, so they start again.

    Options:
        --since: From this time on, in UTC.
        --until: To before this time, in UTC.

    Examples:
        coterie jobs backfill shop:app report --since 2026-12-01 --until 2026-12-08
    """
    times = since.replace(tzinfo=UTC), until.replace(tzinfo=UTC)

    async def start(runtime: Runtime) -> int:
        return await (await find_job(runtime, name)).backfill(*times)

    ticks = program.run(start)
    program.report(f"{name} has a run for each of these {ticks} ticks", job=name, ticks=ticks)


def _row(job: JobSummary, now: float) -> Row:
    last: Row = {"last_run": "never", "took_s": None, "node": None, "outcome": None}
    for run in job.history:
        if run.took_s is not None:
            last = {"last_run": run.started, **pick(run, "took_s node"), "outcome": _outcome(run)}
    running = "; ".join(_runner(run, now) for run in job.running) or "nobody"
    first = {"job": job.name, "schedule": job.schedule.words, "next": _next(job, now), "runs_now": running}
    return {**first, **last, "ticks_kept": [f"{count} {status}" for status, count in job.ticks.items()]}


def _show_one(job: JobSummary, now: float) -> None:
    policy = job.policy
    expression = f"  ({job.schedule.cron})" if job.schedule.cron else ""
    echo(f"{job.name}: {job.schedule.words}{expression}")
    echo(
        f"missed: {policy.missed}, overlap: {policy.overlap}, crashed: {policy.crashed}, "
        f"grace: {policy.grace_s:g} s"
    )
    echo(f"next: {_next(job, now)}")
    for run in job.running:
        echo(f"runs now: {_runner(run, now)}")
    for run in job.history:
        if run.outcome == "parked":
            echo(f"parked: {moment(run.tick)}; see `coterie jobs unpark TARGET {job.name} {run.tick}`")
    if not job.history:
        echo("No tick was due yet." if job.scheduled else "No node of the app has run yet.")
        return
    _show_history([job], now)


def _show_history(found: list[JobSummary], now: float) -> None:
    echo("")
    print_rows({"job": job.name, **_tick(run, now)} for job in found for run in job.history)


def _tick(run: TickSummary, now: float) -> Row:
    row = {**pick(run, "tick started"), "took": _took(run, now), **pick(run, "node attempt tries")}
    if run.started is None:
        row |= {"attempt": None, "tries": None}
    return row | {"outcome": _outcome(run), "error": run.error}


def _next(job: JobSummary, now: float) -> str:
    if job.next is None:
        return "paused"
    away = f"in {span(job.next - now)}" if job.next >= now else f"{span(now - job.next)} late"
    return f"{moment(job.next)} ({away})"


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
