"""`coterie runs`: finds, counts, shows and changes the runs of tasks and workflows."""

import json
import shutil
from collections.abc import Iterator, Mapping
from functools import partial
from types import SimpleNamespace
from typing import Any, Unpack

import click
from msgspec.structs import asdict

from coterie._core.kernel.command_line import CommandLine
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.run_table import ErrorGroup
from coterie._core.runs.filters import is_empty
from coterie._core.runs.state import Status
from coterie._core.tasks.bulk import ChangedRuns
from coterie._core.tasks.workflow import declared_workflows

from ..admin import run_changes as changes
from ..admin.run_advice import recommended_action
from ..admin.run_details import (
    RunDetail,
    RunValues,
    StepValues,
    run_output,
    run_values,
    show_run,
)
from ..admin.runs import (
    After,
    FilterOptions,
    RunCounts,
    RunList,
    RunOverview,
    RunSummary,
    WithArguments,
    count_runs,
    filter_in,
    list_runs,
    run_errors,
    run_overview,
    runs_of,
    suggest_filter,
)
from ..admin.text import counted
from ..admin.values import CliLimit
from .generator import CliProgram, Generated, command, view
from .output import (
    OutputRow,
    advise,
    echo,
    json_line,
    moment,
    pick,
    print_json,
    print_rows,
    span,
    suggested,
    visible,
)
from .workflow_timeline import lines

_MAX_SHOWN = 400
"""The maximum number of characters shown of a value."""
_MAX_NAMED = 20
"""The maximum number of changed runs that text output names. JSON output has all of them."""
_MAX_MESSAGE = 80
_ACTIONS = {
    "cancel": changes.cancel_runs,
    "fork": changes.fork_runs,
    "reschedule": changes.reschedule_runs,
    "retry": changes.retry_runs,
    "signal": changes.signal_runs,
    "terminate": changes.terminate_runs,
}


@command("runs list")
def list_page(
    program: CliProgram,
    *,
    with_arguments: WithArguments = False,
    limit: CliLimit = 100,
    after: After = "",
    **options: Unpack[FilterOptions],
) -> None:
    """List runs, the newest first, with their status and what they are waiting for.

    No node has to be running. Times are UTC.

    Examples:
        coterie runs shop:app
        coterie runs shop:app --status parked --json
        coterie runs shop:app --error KeyError --since 2h --show-arguments
        coterie runs shop:app --task checkout --argument customer=42
        coterie runs shop:app --attribute customer=ada --status done --status failed
    """
    if not declared_workflows(program.app):
        program.report(f"The app {program.app.name!r} declares no tasks or workflows.", runs=[], after="")
        return

    async def read(runtime: Runtime) -> tuple[RunList, bool]:
        page = await list_runs(runtime, with_arguments=with_arguments, limit=limit, after=after, **options)
        return page, bool(runs_of(runtime).nodes)

    page, has_nodes = program.run(read, empty=lambda found: not found[0].runs)
    if program.json:
        print_json(page)
        return
    print_rows((_row(run, with_arguments=with_arguments) for run in page.runs), "There are no such runs.")
    if not page.runs and not after:
        _print_suggestion(program, list_runs, options)
    if page.after:
        rest = {**options, "with_arguments": with_arguments, "limit": limit, "after": page.after}
        echo(f"There are more than {limit:,}. For the next page:")
        echo(f"  {program.suggest(list_runs, **rest)}")
    for line in _what_to_do(program, page.runs, has_nodes=has_nodes):
        echo(line)


def _print_suggestion(program: CliProgram, query: object, options: FilterOptions) -> None:
    """Print the command that was probably meant by a filter that matches nothing."""
    meant = program.run(lambda runtime: suggest_filter(runtime, **options))
    if meant:
        echo("Did you mean:")
        echo(f"  {program.suggest(query, **{**options, **meant})}")


def _what_to_do(program: CliProgram, runs: list[RunSummary], *, has_nodes: bool) -> Iterator[str]:
    """Yield advice, with commands, for the runs that need an operator's action."""
    parked = [each.run for each in runs if each.status is Status.PARKED]
    if parked:
        are = "is" if len(parked) == 1 else "are"
        yield f"{len(parked)} of them {are} parked. To see why, and what you can do:"
        yield f"  {program.suggest(show_run, run=parked[0])}"
    if not has_nodes and any(not each.ended for each in runs):
        yield "No node is running, so no run makes progress:"
        yield f"  {program.app.state(CommandLine).worker_command() or suggested('coterie run TARGET')}"


def _row(run: RunSummary, *, with_arguments: bool) -> OutputRow:
    row = pick(run, "run status node started waiting_s running_s") | {"attempts": run.attempts_made}
    if with_arguments:
        row["arguments"] = run.arguments
    return row | {"due": None if run.signals else run.due, "note": run.note}


@command("runs count")
def count(program: CliProgram, **options: Unpack[FilterOptions]) -> None:
    """Count the stored runs by task and status, and group their errors. No node has to be running.

    Without a filter, this also shows the median times of each task's latest successes, and may estimate how
    many runs are done. With a filter, all counts are exact.

    Examples:
        coterie runs count shop:app
        coterie runs count shop:app --status failed --since 2h --json
    """

    async def read(runtime: Runtime) -> tuple[RunOverview | RunCounts, list[ErrorGroup]]:
        groups = await run_errors(runtime, **options)
        if is_empty(filter_in(options)):
            return await run_overview(runtime), groups
        return await count_runs(runtime, **options), groups

    found, groups = program.run(read, empty=lambda found: not found[1])
    if program.json:
        print_json(asdict(found) | {"errors": groups})
        return
    if isinstance(found, RunOverview):
        print_rows(_overview_rows(found), "The app declares no tasks or workflows.")
    else:
        print_rows(_count_rows(found.tasks))
        echo(f"{counted(found.total, 'run')} in all.")
        if not found.total:
            _print_suggestion(program, count_runs, options)
    if groups:
        _print_errors(program, groups, options)


def _count_rows(tasks: Mapping[str, Mapping[Status, int]]) -> Iterator[dict[str, object]]:
    """Yield a row for each task, with a column for each status that occurs."""
    statuses = [status for status in Status if any(counts.get(status) for counts in tasks.values())]
    for task, counts in tasks.items():
        yield {"task": task, **{status.value: counts.get(status, 0) for status in statuses}}


def _overview_rows(overview: RunOverview) -> Iterator[OutputRow]:
    rows = _count_rows({task.task: task.counts for task in overview.tasks})
    for task, row in zip(overview.tasks, rows, strict=True):
        if task.done_is_estimate:
            row["done"] = f"about {task.counts[Status.DONE]:,}"
        yield row | {"median_waiting_s": task.waiting_s, "median_running_s": task.running_s}


def _print_errors(program: CliProgram, groups: list[ErrorGroup], options: FilterOptions) -> None:
    echo("")
    print_rows(map(_error_row, groups[:_MAX_NAMED]))
    if len(groups) > _MAX_NAMED:
        echo("There are more groups: narrow the filter, or add --json.")
    largest = groups[0]
    wanted = {
        **options,
        "task": options.get("task") or largest.task,
        "status": largest.status,
        "error": largest.selector,
    }
    echo("To list the largest group:")
    echo(f"  {program.suggest(list_runs, **wanted)}")
    of_group: Any = wanted | {"status": (largest.status,)}
    action = program.run(lambda runtime: recommended_action(runtime, **of_group))
    if action is not None:
        flags = {action.option: True} if action.option else {}
        echo(f"For each of its runs, {action.effect}:")
        echo(f"  {program.suggest(_ACTIONS[action.action], **wanted, **flags)}")


def _error_row(group: ErrorGroup) -> OutputRow:
    message = group.message
    if len(message) > _MAX_MESSAGE:
        message = f"{message[:_MAX_MESSAGE]}…"
    if group.has_other_messages:
        message += " (and similar)" if group.fingerprint else " (and other messages)"
    error = group.selector if group.fingerprint else group.error
    return pick(group, "count task status error latest") | {"error": error, "message": message}


@command("runs show")
def show(program: CliProgram, run: str) -> None:
    """Show a run: what it waits for, what to do, and each step's arguments, result and attempts, in UTC.

    To find the arguments and the next step, the command replays the workflow body in TARGET from the journal.
    It does not execute any step. Secrets are masked. Long values are cut, except with --json.

    Examples:
        coterie runs show shop:app checkout/order-7
        coterie runs show shop:app checkout/order-7 --json
    """

    async def read(runtime: Runtime) -> tuple[RunDetail, RunValues, dict[str, str]]:
        detail = await show_run(runtime, run)
        outputs = await run_output(runtime, run)
        return detail, await run_values(runtime, run), outputs

    found, texts, outputs = program.run(read)
    of_steps = texts.steps
    values = _decoded(texts) | {"outputs": outputs}
    if program.json:
        nothing = StepValues(arguments=None, result=None)
        steps = [asdict(step) | _decoded(of_steps.get(step.position, nothing)) for step in found.steps]
        print_json(asdict(found) | values | {"steps": steps})
        return
    for line in _summary_lines(program, found):
        echo(line)
    kinds = {each.base: each.kind for each in declared_workflows(program.app).values()}
    told = _details(found, kinds.get(found.task, "workflow")) | {
        name: json_line(value) for name, value in values.items() if value
    }
    for name, value in told.items():
        shown = visible(value)
        cut = "…" if len(shown) > _MAX_SHOWN else ""
        echo(click.style(f"{name:14}", dim=True) + shown[:_MAX_SHOWN] + cut)
    for name, link in {"logs": found.logs_url, "trace": found.trace_url or found.trace_id}.items():
        if link:  # A link must not be cut.
            echo(click.style(f"{name:14}", dim=True) + link)
    if found.steps:
        echo("")
        for line in lines(found.steps, shutil.get_terminal_size().columns, of_steps):
            echo(line)
    for line in _stack_lines(found):
        echo(visible(line))


def _stack_lines(run: RunDetail) -> Iterator[str]:
    hang = None if run.wait is None else run.wait.hang
    if hang is not None and hang.stack:
        yield from ("", "It hangs here (most recent call last):", *hang.stack.splitlines())
    if run.traceback:
        yield from ("", *run.traceback.splitlines())


def _decoded(texts: RunValues | StepValues) -> dict[str, object]:
    fields = asdict(texts)
    fields.pop("steps", None)
    return {name: None if text is None else json.loads(text) for name, text in fields.items()}


def _summary_lines(program: CliProgram, run: RunDetail) -> Iterator[str]:
    """Yield a run's current state, and the actions that an operator can take, with their commands."""
    yield click.style(visible(run.run), bold=True) + f" {visible(run.story)}"
    if run.problem and not run.ended:
        told = " yet, for the same reason." if run.problem == run.note else f": {visible(run.problem)}"
        yield click.style(f"The program here cannot continue it{told}", fg="yellow")
    if run.retry_refusal:
        yield click.style(f"A retry would be refused: {visible(run.retry_refusal)}", fg="yellow")
    if run.see_run:
        yield f"  see that run:\n    {program.suggest(show_run, run=run.see_run)}"
    for each in run.choices:
        flags = {each.option: True} if each.option else {}
        action = _ACTIONS[each.action]
        shown = program.suggest(
            action, name=each.signal, value="VALUE", paths=[run.run], wait=each.wait, **flags
        )
        yield f"  {each.effect}:\n    {shown}"
    yield ""


def _details(run: RunSummary, kind: str) -> dict[str, str]:
    """Return further details of a run for display, by label. Empty details are omitted."""
    facts = {
        kind: f"{run.task} version {run.version}",
        "started": moment(run.started),
        "parent": run.parent,
        "node": run.node,
        "queue": run.queue,
        "generation": str(run.turn + 1) if run.turn else "",
        "attributes": ", ".join(f"{name}={value}" for name, value in run.attributes.items()),
        "attempts": str(run.attempts_made or ""),
        "interruptions": str(run.interruptions or ""),
        "last error": run.last_error,
    }
    if run.status is Status.RETRYING and run.due:
        facts["next attempt"] = moment(run.due)
    if run.waiting_s is not None:
        facts["waiting time"] = span(run.waiting_s)
    if run.running_s is not None:
        facts["running time"] = span(run.running_s)
    return {name: value for name, value in facts.items() if value}


def _print_changed(done: str, outcome: ChangedRuns, given: SimpleNamespace) -> None:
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
    for note in outcome.notes:
        echo(visible(note))
    if outcome.total > 1:
        echo(f"{counted(len(outcome.changed), 'run')} changed, {len(outcome.refused):,} refused.")


cancel: Generated = view(changes.cancel_runs)(partial(_print_changed, "is being undone"))
delete: Generated = view(changes.delete_runs)(partial(_print_changed, "was deleted"))
retry: Generated = view(changes.retry_runs)(partial(_print_changed, "is being retried"))
terminate: Generated = view(changes.terminate_runs)(partial(_print_changed, "was terminated"))
fork: Generated = view(changes.fork_runs)(partial(_print_changed, "has started"))
signal: Generated = view(changes.signal_runs)(partial(_print_changed, "was sent the signal {name!r}"))
