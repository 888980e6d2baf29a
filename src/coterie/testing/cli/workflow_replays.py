"""The `coterie runs export` and `replay` commands, which test new code against recorded runs."""

import asyncio
import sys
from typing import Annotated, Unpack

import click

from coterie._core.kernel.runtime import Runtime
from coterie._core.runs.filters import is_empty
from coterie._core.runs.search import checked_filter, find_runs
from coterie._core.runs.state import PENDING, Status
from coterie._ops.admin.registry import Cli
from coterie._ops.admin.runs import FilterOptions, Paths, filter_in, runs_of
from coterie._ops.admin.values import CliLimit
from coterie._ops.cli.generator import CliProgram, command
from coterie._ops.cli.options import as_json, engine_options
from coterie._ops.cli.output import echo, print_json, print_line, visible
from coterie.errors import InvalidArgument

lazy from ..replays import RecordedRuns, read_runs, record_run, replay_run

__all__ = ["export", "replay"]

_UNPARKED = (Status.DONE, Status.FAILED, Status.CANCELLED, *PENDING, Status.RUNNING)
"""The statuses that are exported by default. Parked runs are excluded: the code already fails on them."""


@command("runs export", (engine_options,), acts=True)
def export(
    program: CliProgram,
    paths: Paths = (),
    *,
    limit: CliLimit = 100,
    **options: Unpack[FilterOptions],
) -> None:
    """Print the recorded steps of runs as JSON, for `coterie runs replay` and for tests.

    Without RUNs, this exports the newest runs that match the filter, and by default no parked runs.
    The output contains the runs' arguments and step results in plain text, even with a payload codec.

    Examples:
        coterie runs export shop:app checkout/order-7 checkout/order-8 > tests/runs.json
        coterie runs export shop:app --task checkout --limit 50 > tests/runs.json
    """
    given = filter_in(options)
    if paths and not is_empty(given):
        raise InvalidArgument("select runs either by name or by a filter, not both")

    async def body(runtime: Runtime) -> RecordedRuns:
        runs = runs_of(runtime)
        chosen = paths
        if not paths:
            wanted = checked_filter(runs, {**given, "status": given.get("status") or _UNPARKED})
            chosen = tuple(run.path for run in await find_runs(runs, wanted, limit=limit))
        return RecordedRuns(
            app=runtime.app.name, runs=tuple([await record_run(runs, path) for path in chosen])
        )

    print_line(program.run(body).to_json().encode())


@command("runs replay", (as_json,))
def replay(program: CliProgram, files: Annotated[tuple[str, ...], Cli(metavar="FILE")]) -> None:
    """Show whether the code of TARGET could continue the runs in FILE. No step is executed.

    Exits with 1 if any run could not continue. In that case, declare a new version of the workflow beside the
    old one.

    Examples:
        coterie runs replay shop:app tests/runs.json
    """
    app = program.app

    async def play() -> dict[str, str]:
        return {run.run: await replay_run(app, run) for file in files for run in read_runs(app, file)}

    problems = asyncio.run(play())
    wrong = {run: problem for run, problem in problems.items() if problem}
    if program.json:
        print_json({"runs": len(problems), "problems": wrong})
    else:
        for run, problem in wrong.items():
            echo(click.style(visible(run), fg="red") + f": {visible(problem)}")
        echo(f"{len(problems) - len(wrong)} of {len(problems)} recorded runs can continue with this code.")
    sys.exit(1 if wrong else 0)
