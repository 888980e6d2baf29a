"""`coterie workflows export` and `replay`: recorded runs, and whether new code can continue them."""

from __future__ import annotations

import asyncio
import sys
from typing import Any

import click

from ..errors import InvalidArgument
from ..testing.replays import RecordedRuns, read_runs, record_run, replay_run
from ..work.workflows import Runs, Status
from ..work.workflows.history import find_runs
from .options import Command, as_json, engine_options, epilog, load, target
from .output import echo, print_json, print_line, visible
from .workflow_options import filter_of, filter_options, with_runs

__all__ = ["export", "replay_command"]

_GOOD = (Status.DONE, Status.FAILED, Status.CANCELLED, Status.DUE, Status.RUNNING)
"""All but parked runs: the code has failed them already."""


@click.command(
    "export",
    cls=Command,
    epilog=epilog(
        "coterie workflows export shop:app checkout/order-7 checkout/order-8 > tests/runs.json",
        "coterie workflows export shop:app --workflow checkout --limit 50 > tests/runs.json",
    ),
)
@target
@click.argument("paths", nargs=-1, metavar="[RUN]...")
@filter_options
@click.option(
    "--limit", type=click.IntRange(1, 10_000), default=100, show_default=True, help="Show at most this many."
)
@engine_options
def export(
    target: str,
    paths: tuple[str, ...],
    statuses: tuple[str, ...],
    workflow: str,
    attributes: dict[str, str],
    limit: int,
    **options: Any,
) -> None:
    """Print what runs have done as JSON, for `coterie workflows replay` and tests.

    Without RUNs, it takes the latest ones that have ended, then others, but none that are parked. The file
    has the arguments of runs and the results of their steps. Those of an encrypted workflow stay encrypted.
    """
    app, config, _ = load(target, options)
    if paths and (statuses or workflow or attributes):
        raise InvalidArgument("name runs, or choose them by a filter, and not both")

    async def body(runs: Runs) -> RecordedRuns:
        chosen = paths
        if not paths:
            wanted = filter_of(statuses, workflow, attributes, _GOOD)
            chosen = tuple(head.path for head in await find_runs(runs, wanted, limit=limit))
        return RecordedRuns(app=app.name, runs=tuple([await record_run(runs, path) for path in chosen]))

    print_line(with_runs(app, config, body).to_json().encode())


@click.command(
    "replay",
    cls=Command,
    epilog=epilog("coterie workflows replay shop:app tests/runs.json"),
)
@target
@click.argument("files", nargs=-1, required=True, metavar="FILE...")
@as_json
def replay_command(target: str, files: tuple[str, ...], json_: bool) -> None:
    """Show whether the code of TARGET could continue the runs in FILE. No step is done.

    Exits with 1 if it could not continue one: then declare a new version beside the old one.
    """
    app, _, _ = load(target, {})

    async def play() -> dict[str, str]:
        return {run.run: await replay_run(app, run) for file in files for run in read_runs(app, file)}

    problems = asyncio.run(play())
    wrong = {run: problem for run, problem in problems.items() if problem}
    if json_:
        print_json({"runs": len(problems), "problems": wrong})
    else:
        for run, problem in wrong.items():
            echo(click.style(visible(run), fg="red") + f": {visible(problem)}")
        echo(f"{len(problems) - len(wrong)} of {len(problems)} recorded runs could continue this code.")
    sys.exit(1 if wrong else 0)
