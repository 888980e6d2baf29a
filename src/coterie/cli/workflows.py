"""`coterie workflows`: the runs of workflows, what they have done, and what to do with stuck ones."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from typing import Any

import click
import msgspec

from ..gateway.admin.workflows import (
    RunDetail,
    RunList,
    RunSummary,
    RunValues,
    list_runs,
    run_values,
    runs_of,
    show_run,
)
from ..kernel import Runtime
from ..work.workflows import Status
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
from .output import echo, json_line, moment, print_json, print_table, visible
from .workflow_changes import commands as changes
from .workflow_options import filter_options
from .workflow_replays import export, replay_command
from .workflow_timeline import lines

__all__ = ["command"]

_COLOURS = {
    Status.DUE: "cyan",
    Status.RUNNING: "cyan",
    Status.PARKED: "yellow",
    Status.DONE: "green",
    Status.FAILED: "red",
    Status.CANCELLED: "red",
}
_MAX_SHOWN = 400
"""How many characters of a value a person reads."""


@click.group("workflows", cls=ListGroup, invoke_without_command=False)
def command() -> None:
    """Show the runs of workflows, and cancel, resume or retry them.

    `coterie workflows TARGET` lists them. The commands that change runs take names of runs, or a filter.
    """


for _each in (*changes, export, replay_command):
    command.add_command(_each)


@command.command(
    "list",
    cls=Command,
    epilog=epilog(
        "coterie workflows shop:app",
        "coterie workflows shop:app --status parked --json",
        "coterie workflows shop:app --with customer=ada --status done --status failed",
        "coterie workflows shop:app --workflow checkout@1   # what still needs the old version",
    ),
)
@target
@filter_options
@click.option("--search", default="", metavar="TEXT", help="Only runs whose name contains this.")
@click.option(
    "--limit", type=click.IntRange(1, 10_000), default=100, show_default=True, help="Show at most this many."
)
@engine_options
@as_json
def list_(
    target: str,
    statuses: tuple[str, ...],
    workflow: str,
    attributes: dict[str, str],
    search: str,
    limit: int,
    json_: bool,
    **options: Any,
) -> None:
    """List runs: where they are, and what they wait for. By default all that have not ended.

    Needs no running node. Times are UTC.
    """
    app, config, _ = load(target, options)
    if not app.workflows:
        echo(f"The app {app.name!r} declares no workflows.") if not json_ else print_json({"runs": []})
        return
    wanted = tuple(map(Status, statuses))

    async def read(runtime: Runtime) -> tuple[RunList, bool]:
        found = await list_runs(
            runtime, statuses=wanted, workflow=workflow, attributes=attributes, search=search, limit=limit
        )
        return found, bool(runs_of(runtime).nodes)

    found, has_nodes = with_runtime(app, config, read, empty=lambda found: not found[0].runs)
    if json_:
        print_json({"runs": found.runs})
        return
    if found.runs:
        print_table(("run", "status", "node", "started", "due", "note"), list(map(_row, found.runs)))
    else:
        echo("There are no such runs.")
    if found.more:
        echo(f"There are more than {limit}: --limit shows them.")
    for line in _what_to_do(target, found.runs, has_nodes=has_nodes):
        echo(line)


def _what_to_do(target: str, runs: list[RunSummary], *, has_nodes: bool) -> Iterator[str]:
    """Yield what a person has to do for these runs, with the commands."""
    parked = [each.run for each in runs if each.status is Status.PARKED]
    if parked:
        are = "is" if len(parked) == 1 else "are"
        yield f"{len(parked)} of them {are} parked, and waiting for you. See why, fix the cause, and resume:"
        yield click.style(f"  coterie workflows show {target} {parked[0]}", fg="cyan")
        yield click.style(f"  coterie workflows resume {target} {parked[0]}", fg="cyan")
    if not has_nodes and any(not each.ended for each in runs):
        yield "No node is running, so no run makes progress:"
        yield click.style(f"  coterie run {target}", fg="cyan")


def _row(run: RunSummary) -> tuple[tuple[str, str] | str, ...]:
    due = "" if run.due is None or run.signals else moment(run.due)
    status = run.status.value, _COLOURS[run.status]
    return run.run, status, run.node or "", moment(run.started), due, run.note or ""


@command.command(
    "show",
    cls=Command,
    epilog=epilog(
        "coterie workflows show shop:app checkout/order-7",
        "coterie workflows show shop:app checkout/order-7 --json",
    ),
)
@target
@click.argument("run")
@engine_options
@as_json
def show(target: str, run: str, json_: bool, **options: Any) -> None:
    """Show a run: what it waits for, what to do, its values, and its steps as a timeline. Times are UTC.

    What comes next is found by the code of TARGET: it plays the body from the records, and does no step.
    """
    app, config, _ = load(target, options)

    async def read(runtime: Runtime) -> tuple[RunDetail, RunValues]:
        return await show_run(runtime, run), await run_values(runtime, run)

    found, texts = with_runtime(app, config, read)
    values = {name: json.loads(text) for name, text in msgspec.structs.asdict(texts).items()}
    if json_:
        print_json(msgspec.structs.asdict(found) | values)
        return
    for line in _story(target, found):
        echo(line)
    told = _told(found) | {name: json_line(value) for name, value in values.items() if value}
    for name, value in told.items():
        shown = visible(value)
        cut = "…" if len(shown) > _MAX_SHOWN else ""
        echo(click.style(f"{name:12}", dim=True) + shown[:_MAX_SHOWN] + cut)
    if found.steps:
        echo("")
        for line in lines(found.steps, shutil.get_terminal_size().columns):
            echo(line)


def _story(target: str, run: RunDetail) -> Iterator[str]:
    """Yield where a run is, whether a person has to do something, and the commands for that."""
    yield click.style(visible(run.run), bold=True) + f" {visible(run.story)}"
    if run.problem and not run.ended:
        told = "it has not changed" if run.problem == run.note else visible(run.problem)
        yield click.style(f"The program here cannot continue it: {told}", fg="yellow")
    for each in run.choices:
        signal = each.signal and f"{each.signal} VALUE "
        shown = click.style(f"coterie workflows {each.action} {target} {signal}{visible(run.run)}", fg="cyan")
        yield f"  {each.effect}:\n    {shown}"
    yield ""


def _told(run: RunSummary) -> dict[str, str]:
    """Return what else a person may want to know of a run."""
    facts = {
        "workflow": f"{run.workflow} version {run.version}",
        "started": moment(run.started),
        "node": run.node,
        "queue": run.queue,
        "turn": str(run.turn + 1) if run.turn else "",
        "attributes": ", ".join(f"{name}={value}" for name, value in run.attributes.items()),
    }
    return {name: value for name, value in facts.items() if value}
