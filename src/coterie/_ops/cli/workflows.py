"""`coterie workflows`: lists and inspects workflow runs, and acts on runs that are stuck."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from functools import partial
from types import SimpleNamespace

import click
import msgspec

from coterie._core.kernel.runtime import Runtime
from coterie._core.runs.state import Status
from coterie._core.tasks.workflow import Workflow

from ..admin import workflow_changes as changes
from ..admin.runs import (
    Attributes,
    RunCounts,
    RunDetail,
    RunList,
    RunSummary,
    RunValues,
    Statuses,
    WithArguments,
    WorkflowName,
    list_runs,
    run_counts,
    run_output,
    run_values,
    runs_of,
    show_run,
)
from ..admin.values import CliLimit
from .generator import CliProgram, Generated, command, view
from .output import OutputRow, advise, echo, json_line, moment, pick, print_json, print_rows, visible
from .workflow_timeline import lines

__all__ = [
    "cancel",
    "fork",
    "list_workflow_runs",
    "retry",
    "show",
    "signal",
    "terminate",
]

_MAX_SHOWN = 400
"""The maximum number of characters shown of a value."""
_MAX_NAMED = 20
"""The maximum number of changed runs that text output names. JSON output has all of them."""


@command("workflows list")
def list_workflow_runs(
    program: CliProgram,
    *,
    statuses: Statuses = (),
    workflow: WorkflowName = "",
    attributes: Attributes = None,
    search: str = "",
    queue: str = "",
    with_arguments: WithArguments = False,
    limit: CliLimit = 100,
) -> None:
    """List runs, with their status and what they are waiting for. By default, all unfinished runs.

    No node has to be running. Times are UTC.

    Options:
        --search TEXT: Only runs whose name contains this text.
        --queue NAME: Only runs of this queue.

    Examples:
        coterie workflows shop:app
        coterie workflows shop:app --status parked --json
        coterie workflows shop:app --status failed --arguments
        coterie workflows shop:app --with customer=ada --status done --status failed
        coterie workflows shop:app --workflow checkout@1   # what still needs the old version
    """
    if not program.app.declared(Workflow):
        program.report(f"The app {program.app.name!r} declares no tasks or workflows.", runs=[])
        return

    async def read(runtime: Runtime) -> tuple[RunList, RunCounts, bool]:
        found = await list_runs(
            runtime,
            statuses=statuses,
            workflow=workflow,
            attributes=attributes,
            search=search,
            queue=queue,
            with_arguments=with_arguments,
            limit=limit,
        )
        return found, await run_counts(runtime), bool(runs_of(runtime).nodes)

    found, counted, has_nodes = program.run(read, empty=lambda found: not any(found[1].counts.values()))
    if program.json:
        print_json({"runs": found.runs})
        return
    empty = "There are no such runs." if statuses else "No such run is waiting, running or parked."
    print_rows((_row(run, with_arguments=with_arguments) for run in found.runs), empty)
    if found.more:
        echo(f"There are more than {limit}: --limit shows them.")
    for line in () if statuses else _finished_counts(program.target, counted):
        echo(line)
    for line in _what_to_do(program.target, found.runs, has_nodes=has_nodes):
        echo(line)


def _finished_counts(target: str, counted: RunCounts) -> Iterator[str]:
    """Yield the counts of the app's finished runs by status. The list omits these runs by default."""
    ended = {
        each: n for each in (Status.FAILED, Status.CANCELLED, Status.DONE) if (n := counted.counts[each])
    }
    if ended:
        told = ", ".join(f"{n:,}{'+' * (n == counted.limit)} {each}" for each, n in ended.items())
        yield f"Runs of the app that have ended: {told}. To list them:"
        yield click.style(f"  coterie workflows {target} --status {next(iter(ended))}", fg="cyan")


def _what_to_do(target: str, runs: list[RunSummary], *, has_nodes: bool) -> Iterator[str]:
    """Yield advice, with commands, for the runs that need an operator's action."""
    parked = [each.run for each in runs if each.status is Status.PARKED]
    if parked:
        are = "is" if len(parked) == 1 else "are"
        yield f"{len(parked)} of them {are} parked, and waiting for you. See why, fix the cause, and retry:"
        yield click.style(f"  coterie workflows show {target} {parked[0]}", fg="cyan")
        yield click.style(f"  coterie workflows retry {target} {parked[0]}", fg="cyan")
    if not has_nodes and any(not each.ended for each in runs):
        yield "No node is running, so no run makes progress:"
        yield click.style(f"  coterie run {target}", fg="cyan")


def _row(run: RunSummary, *, with_arguments: bool) -> OutputRow:
    row = pick(run, "run status node started took_s attempts" + " arguments" * with_arguments)
    return row | {"due": None if run.signals else run.due, "note": run.note}


@command("workflows show")
def show(program: CliProgram, run: str) -> None:
    """Show a run: what it waits for, what to do, its values, and its steps as a timeline. Times are UTC.

    To find the next step, the command replays the workflow body in TARGET from the journal. It does not
    execute any step.

    Examples:
        coterie workflows show shop:app checkout/order-7
        coterie workflows show shop:app checkout/order-7 --json
    """

    async def read(runtime: Runtime) -> tuple[RunDetail, RunValues, dict[str, str]]:
        return await show_run(runtime, run), await run_values(runtime, run), await run_output(runtime, run)

    found, texts, outputs = program.run(read)
    values = {name: json.loads(text) for name, text in msgspec.structs.asdict(texts).items()}
    values["outputs"] = outputs
    if program.json:
        print_json(msgspec.structs.asdict(found) | values)
        return
    for line in _summary_lines(program.target, found):
        echo(line)
    kinds = {each.base: each.kind for each in program.app.declared(Workflow).values()}
    told = _details(found, kinds.get(found.workflow, "workflow")) | {
        name: json_line(value) for name, value in values.items() if value
    }
    for name, value in told.items():
        shown = visible(value)
        cut = "…" if len(shown) > _MAX_SHOWN else ""
        echo(click.style(f"{name:12}", dim=True) + shown[:_MAX_SHOWN] + cut)
    if found.steps:
        echo("")
        for line in lines(found.steps, shutil.get_terminal_size().columns):
            echo(line)
    if found.traceback:
        echo("")
        for line in found.traceback.splitlines():
            echo(visible(line))


def _summary_lines(target: str, run: RunDetail) -> Iterator[str]:
    """Yield a run's current state, and the actions that an operator can take, with their commands."""
    yield click.style(visible(run.run), bold=True) + f" {visible(run.story)}"
    if run.problem and not run.ended:
        told = "it has not changed" if run.problem == run.note else visible(run.problem)
        yield click.style(f"The program here cannot continue it: {told}", fg="yellow")
    if run.retry_refusal:
        yield click.style(f"A retry would be refused: {visible(run.retry_refusal)}", fg="yellow")
    for each in run.choices:
        signal = each.signal and f"{each.signal} VALUE "
        shown = click.style(f"coterie workflows {each.action} {target} {signal}{visible(run.run)}", fg="cyan")
        yield f"  {each.effect}:\n    {shown}"
    yield ""


def _details(run: RunSummary, kind: str) -> dict[str, str]:
    """Return further details of a run for display, by label. Empty details are omitted."""
    facts = {
        kind: f"{run.workflow} version {run.version}",
        "started": moment(run.started),
        "node": run.node,
        "queue": run.queue,
        "turn": str(run.turn + 1) if run.turn else "",
        "attributes": ", ".join(f"{name}={value}" for name, value in run.attributes.items()),
    }
    return {name: value for name, value in facts.items() if value}


def _print_changed(done: str, outcome: changes.Changed, given: SimpleNamespace) -> None:
    """Print the runs that an action changed, left alone and refused. `done` describes a changed run."""
    if not (outcome.changed or outcome.left or outcome.refused):
        echo("There are no such runs.")
    for paths, told in ((outcome.changed, done.format_map(vars(given))), (outcome.left, "was left as it is")):
        for path in paths[:_MAX_NAMED]:
            echo(f"{visible(path)} {told}")
        if len(paths) > _MAX_NAMED:
            echo(f"... and {len(paths) - _MAX_NAMED:,} more")
    for path, error in list(outcome.refused.items())[:_MAX_NAMED]:
        echo(click.style(f"{visible(path)} was refused: {visible(error.message)}", fg="red"), err=True)
        if error.hint:
            advise(error.hint, err=True)
    if len(outcome.refused) > _MAX_NAMED:
        echo(f"... and {len(outcome.refused) - _MAX_NAMED:,} more were refused", err=True)


cancel: Generated = view(changes.cancel_runs)(partial(_print_changed, "is being undone"))
retry: Generated = view(changes.retry_runs)(partial(_print_changed, "is being retried"))
terminate: Generated = view(changes.terminate_runs)(partial(_print_changed, "was terminated"))
fork: Generated = view(changes.fork_runs)(partial(_print_changed, "has started"))
signal: Generated = view(changes.signal_runs)(partial(_print_changed, "has the signal {name!r}"))
