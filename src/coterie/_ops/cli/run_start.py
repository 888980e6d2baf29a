"""`coterie runs start`: starts a task or a workflow by name, and can wait for its result."""

import asyncio
import json
import sys
from functools import partial
from typing import Unpack

from msgspec.structs import asdict

from coterie._core.errors import InvalidArgument
from coterie._core.kernel.command_line import CommandLine
from coterie._core.kernel.runtime import Runtime
from coterie._core.runs.state import Status
from coterie._core.runs.watching import wait_until_settled

from ..admin.run_changes import RunId, StartedRun, StartOptions, find_workflow, start_run
from ..admin.run_details import RunDetail, run_values, show_run
from ..admin.runs import runs_of
from ..admin.values import Json
from .audit import audited
from .generator import CliProgram, command
from .output import echo, json_line, note, visible

_CHECK_NODES_S = 1.0


@command("runs start")
def start(
    program: CliProgram,
    name: str,
    arguments: Json = "{}",
    *,
    id_: RunId = "",
    wait: bool = False,
    **options: Unpack[StartOptions],
) -> None:
    """Start the task or workflow NAME, in its newest version unless NAME is like checkout@2.

    ARGUMENTS is a JSON object with a field for each parameter; `-` reads it from standard input.

    Options:
        --wait: Wait for the result, and print it with secrets masked. Exit with 1 if the run fails, is
            cancelled or is parked. After Ctrl-C, the run continues.

    Examples:
        coterie runs start shop:app checkout '{"sku": "tea"}' --id order-7
        coterie runs start shop:app checkout@2 '{"sku": "tea"}' --wait
        coterie runs start shop:app sync '{"customer": "acme"}' --key acme --attribute plan=pro
        coterie runs start shop:app checkout - --wait --json < order.json
    """

    async def begin(runtime: Runtime) -> StartedRun:
        started = await start_run(runtime, name, arguments, id_=id_, **options)
        if not wait and not started.existed and not runs_of(runtime).nodes:
            _note_no_node(program)
        return started

    # The audit line is about the start, so it neither waits for the run nor depends on its outcome.
    given = {"name": name, "id": id_, **{option: value for option, value in options.items() if value}}
    with audited("runs start", program.app.name, given, program.config.log_format):
        if wait and find_workflow(program.app, name)._definition.keep_s == 0:
            raise InvalidArgument(
                f"the task {name} keeps no results, because it has keep_s=0", hint="leave out --wait"
            )
        started = program.run(begin)
    if wait:
        note(str(started))
        _print_outcome(program, started)
    else:
        program.report(visible(str(started)), **asdict(started))


def _print_outcome(program: CliProgram, started: StartedRun) -> None:
    """Wait for a run, and print its result. If it has none, say why and exit with 1."""
    show = program.suggest(show_run, run=started.run)
    try:
        run, text = program.run(partial(_wait, program, started.run))
    except KeyboardInterrupt:
        echo(f"The run continues. To see its state:\n  {show}", err=True)
        raise
    facts = {**asdict(started), "status": run.status}
    if run.status is Status.DONE:
        result = json.loads(text or "null")
        program.report(json_line(result), **facts, result=result)
        return
    program.report("", **facts, error=run.note)
    echo(visible(f"{run.run} {run.story}"), err=True)
    echo(f"To see why, and what you can do:\n  {show}", err=True)
    sys.exit(1)


async def _wait(program: CliProgram, path: str, runtime: Runtime) -> tuple[RunDetail, str | None]:
    """Return a run and its masked result, once it has ended or is parked."""
    runs = runs_of(runtime)
    runs.has_warned_of_no_node = True  # This function does so, also if the last node stops later.
    settling = asyncio.ensure_future(wait_until_settled(runs, path))
    had_nodes = True
    try:
        while not (await asyncio.wait([settling], timeout=_CHECK_NODES_S))[0]:
            if had_nodes and not runs.nodes:
                _note_no_node(program)
            had_nodes = bool(runs.nodes)
    finally:
        settling.cancel()
    await settling
    return await show_run(runtime, path), (await run_values(runtime, path)).result


def _note_no_node(program: CliProgram) -> None:
    command_line = program.app.state(CommandLine)
    how = command_line.worker_command() or command_line.suggest("coterie run TARGET")
    note(f"no node is running, so the run waits until you start one: {how}")
