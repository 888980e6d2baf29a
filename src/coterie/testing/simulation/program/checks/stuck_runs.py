"""Checks that no workflow run is stuck once the faults of a simulation have ended."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial

from coterie._core.node import App
from coterie._core.ports.context import current
from coterie._core.replay.compatibility import replay
from coterie._core.runs.client import Runs
from coterie._core.runs.filters import Filter
from coterie._core.runs.history import read_history
from coterie._core.runs.search import find_runs
from coterie._core.runs.state import PENDING, RunRecord, Status
from coterie._core.tasks.recovery import retry
from coterie._core.tasks.workflow import declared_workflows
from coterie.errors import CoterieError

from ...universes.universe import Violation
from .exceptions import ProgramFailure

SETTLE_S = 60.0
"""How long workflow runs get to finish after the last fault, unless they sleep or wait for a signal."""
_POLL_S = 0.5
_MAX_RUNS = 10_000


async def settle_runs(app: App, found: Counter[str]) -> ProgramFailure | None:
    """Wait for the workflow runs, count them by status in `found`, and return a failure if one is stuck.

    Parked runs are retried once, as an operator would do. A run that is still sleeping or waiting is replayed
    from its journal, to check that it could continue later.
    """
    runs = current().bindings[Runs]
    loop = asyncio.get_running_loop()
    end_s = loop.time() + SETTLE_S
    await _retrying(partial(_retry_parked, runs), end_s)
    while loop.time() < end_s and await _retrying(partial(_are_busy, runs), end_s):  # noqa: ASYNC110 - it ends
        await asyncio.sleep(_POLL_S)
    stuck = None
    find_all = partial(find_runs, runs, Filter(statuses=tuple(Status)), limit=_MAX_RUNS)
    for run in await _retrying(find_all, end_s):
        found[run.status.value] += 1
        if stuck is None and not run.has_ended:
            stuck = await _retrying(partial(_why_stuck, app, runs, run), end_s)
    return stuck


async def _retrying[T](request: Callable[[], Awaitable[T]], end_s: float) -> T:
    """Retry a request to the Store, because responses can still be lost shortly after the last fault."""
    while True:
        try:
            return await request()
        except CoterieError:
            if asyncio.get_running_loop().time() > end_s + SETTLE_S:
                raise
            await asyncio.sleep(_POLL_S)


async def _retry_parked(runs: Runs) -> None:
    for run in await find_runs(runs, Filter(statuses=(Status.PARKED,)), limit=_MAX_RUNS):
        await retry(runs, run.path)


async def _are_busy(runs: Runs) -> bool:
    now = runs.clock.time()
    active = Filter(statuses=(Status.RUNNING, *PENDING))
    return bool(await find_runs(runs, active, limit=1, may=lambda run: run.wait.wake_at <= now))


async def _why_stuck(app: App, runs: Runs, run: RunRecord) -> ProgramFailure | None:
    problem = run.outcome.error
    if run.status is not Status.PARKED:
        run, records = await read_history(runs, run.path)
        problem = replay(declared_workflows(app), app._errors, run, records).problem
    if not problem:
        return None
    sentence = f"the run {run.path}, which began on {run.title}, cannot continue: {problem}"
    return ProgramFailure(f"workflow {run.workflow}", sentence, Violation(sentence))
