"""The `coterie runs export` and `replay` commands, which test new code against recorded runs."""

import asyncio
import math
import sys
from collections import Counter, defaultdict, deque
from contextlib import aclosing, suppress
from itertools import chain
from typing import Annotated, Unpack

import click
import msgspec
from msgspec.structs import replace

from coterie import App
from coterie._core.kernel.runtime import Runtime
from coterie._core.runs.client import Runs
from coterie._core.runs.filters import Filter, is_empty
from coterie._core.runs.search import checked_filter, find_runs
from coterie._core.runs.state import ENDED, Status
from coterie._core.runs.storage import PAGE
from coterie._ops.admin.registry import Cli
from coterie._ops.admin.run_details import shows_secrets
from coterie._ops.admin.runs import FilterOptions, Paths, filter_in, runs_of
from coterie._ops.admin.values import Limit
from coterie._ops.cli.generator import CliProgram, command
from coterie._ops.cli.options import as_json, engine_options
from coterie._ops.cli.output import echo, note, print_json, print_line, visible
from coterie.errors import InvalidArgument, NotFound

lazy from ..replays import RecordedRun, RecordedRuns, read_runs, record_run, replay_run

__all__ = ["export", "replay"]

_SAMPLE = 10
"""How many of a task's newest runs that have not begun are exported, and how many of its oldest."""


@command("runs export", (engine_options,), acts=True)
def export(
    program: CliProgram,
    paths: Paths = (),
    *,
    limit: Annotated[Limit, Cli(most=math.inf, help="Export at most this many finished runs.")] = 100,
    with_secrets: Annotated[
        bool, Cli(help="Also export secrets and encrypted values, in plain text.")
    ] = False,
    **options: Unpack[FilterOptions],
) -> None:
    """Print the recorded steps of runs as JSON, for `coterie runs replay` and for tests.

    Without RUNs, this exports all open runs that match the filter, and the newest finished ones. Of the runs
    that have not begun, it takes the ten oldest and ten newest of each task. Unless --status asks for them,
    it leaves out the parked runs that TARGET already cannot continue, and says so.

    The output contains the runs' arguments and step results in plain text. So it is refused if they hold
    secrets, or if the app has a payload codec, unless you pass --with-secrets.

    Examples:
        coterie runs export shop:app checkout/order-7 checkout/order-8 > tests/runs.json
        coterie runs export shop:app --task checkout --limit 50 > tests/runs.json
    """
    given = filter_in(options)
    if paths and not is_empty(given):
        raise InvalidArgument("select runs either by name or by a filter, not both")

    async def body(runtime: Runtime) -> RecordedRuns:
        runs = runs_of(runtime)
        if paths:
            recorded = [await record_run(runs, path) for path in paths]
        else:
            recorded = await _record_matching(runs, checked_filter(runs, given), limit)
        if not (paths or given.get("status")):
            recorded = await _without_broken(program.app, recorded)
        if not with_secrets:
            await _refuse_secrets(runtime, recorded)
        return RecordedRuns(app=runtime.app.name, runs=tuple(recorded))

    print_line(program.run(body).to_json().encode())


async def _refuse_secrets(runtime: Runtime, recorded: list[RecordedRun]) -> None:
    hint = "pass --with-secrets, and keep the file out of version control"
    if recorded and runtime.app._payload_hook.is_active:
        raise InvalidArgument("an export is plain text, but this app encodes its payloads", hint=hint)
    for run in recorded:
        with suppress(NotFound):
            if await shows_secrets(runtime, run.run, msgspec.to_builtins(run)):
                raise InvalidArgument(
                    f"an export is plain text, but the run {run.run} has a secret", hint=hint
                )


async def _record_matching(runs: Runs, wanted: Filter, limit: int) -> list[RecordedRun]:
    """Record the matching runs. A release can break only open runs, so `limit` does not apply to those."""
    paths = []
    if statuses := tuple(each for each in wanted.statuses if each not in ENDED):
        paths += await _open_paths(runs, replace(wanted, statuses=statuses))
    if statuses := tuple(each for each in wanted.statuses if each in ENDED):
        paths += [run.path for run in await find_runs(runs, replace(wanted, statuses=statuses), limit=limit)]
    recorded = []
    for path in dict.fromkeys(paths):  # A run may have ended between the two searches.
        with suppress(NotFound):  # It has ended, and was deleted.
            recorded.append(await record_run(runs, path))
    return recorded


async def _open_paths(runs: Runs, wanted: Filter) -> list[str]:
    """Return the paths of the runs that have begun, and of a sample of the backlog, which has no steps."""
    paths = []
    newest = Counter[str]()
    oldest = defaultdict[str, deque[str]](lambda: deque(maxlen=_SAMPLE))
    async with aclosing(runs.storage.find(wanted, PAGE)) as pages:
        async for page in pages:
            for run in page:
                if run.progress.began or run.status not in {Status.QUEUED, Status.SCHEDULED}:
                    paths.append(run.path)
                elif newest[run.workflow] < _SAMPLE:
                    newest[run.workflow] += 1
                    paths.append(run.path)
                else:
                    oldest[run.workflow].append(run.path)
    return [*paths, *chain.from_iterable(oldest.values())]


async def _without_broken(app: App, recorded: list[RecordedRun]) -> list[RecordedRun]:
    """Leave out the parked runs that this code cannot continue, because they would fail every check."""
    broken = {run.run for run in recorded if run.status is Status.PARKED and await replay_run(app, run)}
    if broken:
        note(
            f"left out {len(broken)} of the parked runs, such as {min(broken)}, because this code cannot "
            "continue them; --status parked exports them"
        )
    return [run for run in recorded if run.run not in broken]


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
        found: dict[str, str] = {}
        for run in (run for file in files for run in read_runs(app, file)):
            # Several files may hold a run, at different steps.
            found[run.run] = found.get(run.run) or await replay_run(app, run)
        return found

    problems = asyncio.run(play())
    wrong = {run: problem for run, problem in problems.items() if problem}
    if program.json:
        print_json({"runs": len(problems), "problems": wrong})
    else:
        for run, problem in wrong.items():
            echo(click.style(visible(run), fg="red") + f": {visible(problem)}")
        echo(f"{len(problems) - len(wrong)} of {len(problems)} recorded runs can continue with this code.")
    sys.exit(1 if wrong else 0)
