"""`coterie jobs`: what is scheduled, when it is due, who runs it now, and what became of its latest ticks."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from typing import Any

import click
import msgspec

from ..gateway.admin.jobs import JobSummary, TickSummary, find_job, jobs, pause_job, resume_job, run_job
from ..kernel import Runtime
from ..work.schedules import RunStatus
from .options import (
    Command,
    ListGroup,
    as_json,
    engine_options,
    epilog,
    load,
    target,
    with_runtime,
)
from .output import echo, moment, print_json, print_table, span

__all__ = ["command"]

_COLOURS = {
    RunStatus.DONE: "green",
    RunStatus.RUNNING: "cyan",
    RunStatus.FAILED: "red",
    RunStatus.CRASHED: "red",
    RunStatus.MISSED: "yellow",
    RunStatus.SKIPPED: "yellow",
}
_Cell = tuple[str, str] | str


@click.group("jobs", cls=ListGroup, invoke_without_command=False)
def command() -> None:
    """Show what `@app.every` and `@app.cron` run, pause it, and start runs of workflows for past ticks.

    `coterie jobs TARGET` lists it.
    """


@command.command(
    "list",
    cls=Command,
    epilog=epilog(
        "coterie jobs examples/shop.py",
        "coterie jobs shop:app close_the_day               # all that is known of one",
        "coterie jobs shop:app close_the_day --history 5   # the last five ticks",
        "coterie jobs shop:app --history 3 --json",
    ),
)
@target
@click.argument("name", required=False)
@click.option(
    "--history", "last", type=click.IntRange(1), metavar="N", help="The last N ticks; of NAME by default all."
)
@engine_options
@as_json
def list_(target: str, name: str | None, last: int | None, json_: bool, **options: Any) -> None:
    """Show what TARGET runs by `@app.every` and `@app.cron`: when, who runs it now, and how it went.

    With NAME, or with --history, it lists ticks, the newest last. The latest 50 of each are kept, and those
    under way; ticks in a row that nobody was there for are one entry. No node need run: this reads the
    store. Times are UTC, by the clocks of the nodes.
    """
    app, config, _ = load(target, options)
    found = with_runtime(app, config, lambda runtime: jobs(runtime, name))
    latest = [msgspec.structs.replace(job, history=job.history[-(last or 0) :]) for job in found.jobs]
    if json_:
        print_json({"now": found.now, "jobs": latest})
    elif not latest:
        echo(f"The app {app.name!r} schedules nothing.")
    elif name is not None:
        _show_one(latest[0], found.now)
    else:
        _show_all(found.jobs, found.now)
        if last is not None:
            echo("")
            _show_history(latest, found.now)


def _act(name: str, act: Callable[[Runtime, str], Awaitable[None]], done: str, **facts: bool) -> None:
    """Add the command `name`, which does `act` to a job."""

    @command.command(
        name, cls=Command, help=act.__doc__, epilog=epilog(f"coterie jobs {name} shop:app close_the_day")
    )
    @target
    @click.argument("name")
    @engine_options
    @as_json
    def _command(target: str, name: str, json_: bool, **options: Any) -> None:
        app, config, _ = load(target, options)
        with_runtime(app, config, lambda runtime: act(runtime, name))
        if json_:
            print_json({"job": name, **facts})
        else:
            echo(f"{name} {done}")


_act("pause", pause_job, "is paused", paused=True)
_act("resume", resume_job, "continues with its next tick", paused=False)
_act("run", run_job, "runs as soon as a node picks it up", requested=True)


@command.command(
    "backfill",
    cls=Command,
    epilog=epilog("coterie jobs backfill shop:app report --since 2026-12-01 --until 2026-12-08"),
)
@target
@click.argument("name")
@click.option("--since", type=click.DateTime(), required=True, help="From this time on, in UTC.")
@click.option("--until", type=click.DateTime(), required=True, help="To before this time, in UTC.")
@engine_options
@as_json
def backfill(target: str, name: str, since: datetime, until: datetime, json_: bool, **options: Any) -> None:
    """Start the runs of the workflow NAME for all past ticks that have none.

    Runs that ended more than a week ago are forgotten, so they start again.
    """
    app, config, _ = load(target, options)
    times = since.replace(tzinfo=UTC), until.replace(tzinfo=UTC)
    ticks = with_runtime(app, config, lambda runtime: find_job(runtime, name).backfill(*times))
    if json_:
        print_json({"job": name, "ticks": ticks})
    else:
        echo(f"{name} has a run for each of these {ticks} ticks")


def _show_all(found: list[JobSummary], now: float) -> None:
    rows: list[tuple[_Cell, ...]] = []
    for job in found:
        last: tuple[_Cell, ...] = ("never", "", "", "")
        for run in job.history:
            if run.took_s is not None:
                last = (moment(run.started or 0), span(run.took_s), run.node or "", _outcome(run))
        running = "; ".join(_runner(run, now) for run in job.running) or "nobody"
        kept = ", ".join(f"{count} {status}" for status, count in job.ticks.items())
        rows.append((job.name, job.schedule.words, _next(job, now), running, *last, kept))
    columns = ("job", "schedule", "next", "runs now", "last run", "took", "node", "outcome", "ticks kept")
    print_table(columns, rows)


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
    if not job.history:
        echo("No tick was due yet." if job.scheduled else "No node of the app has run yet.")
        return
    echo("")
    _show_history([job], now)


def _show_history(found: list[JobSummary], now: float) -> None:
    rows = [
        (
            job.name,
            moment(run.tick),
            "" if run.started is None else moment(run.started),
            _took(run, now),
            run.node or "",
            "" if run.started is None else str(run.attempt),
            "" if run.started is None else str(run.tries),
            _outcome(run),
            run.error or "",
        )
        for job in found
        for run in job.history
    ]
    print_table(("job", "tick", "started", "took", "node", "attempt", "tries", "outcome", "error"), rows)


def _next(job: JobSummary, now: float) -> str:
    if job.next is None:
        return "paused"
    away = f"in {span(job.next - now)}" if job.next >= now else f"{span(now - job.next)} late"
    return f"{moment(job.next)} ({away})"


def _runner(run: TickSummary, now: float) -> str:
    return f"{run.node}, which is gone" if run.node_gone else f"{run.node} for {_took(run, now)}"


def _outcome(run: TickSummary) -> _Cell:
    text = run.outcome.value
    if run.ticks > 1:
        text += f" ({run.ticks} ticks)"
    if run.node_gone:
        text += " (its node is gone)"
    return text, _COLOURS[run.outcome]


def _took(run: TickSummary, now: float) -> str:
    if run.started is None:
        return ""
    return span(now - run.started if run.took_s is None else run.took_s)
