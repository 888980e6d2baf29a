"""What became of the runs of workflows in a universe, once all faults are over."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar

from coterie._core.node import App
from coterie._core.ports.context import current
from coterie._core.replay.compatibility import replay
from coterie._core.runs.client import Runs
from coterie._core.runs.filters import Filter
from coterie._core.runs.history import read_history
from coterie._core.runs.search import find_runs
from coterie._core.runs.state import PENDING, RunRecord, Status
from coterie._core.tasks.recovery import retry
from coterie._core.tasks.workflow import Workflow
from coterie.errors import CoterieError

from ..universes.universe import Violation
from .exceptions import ProgramFailure

__all__ = ["SETTLE_S", "settle_runs"]

T = TypeVar("T")

SETTLE_S = 60.0
"""How long runs may take to end after the faults. Those that sleep or wait for a signal need not."""
_POLL_S = 0.5
_MAX_RUNS = 10_000


async def settle_runs(app: App, found: Counter[str]) -> ProgramFailure | None:
    """Let all runs continue, count in `found` what became of them, and return why one is stuck, if one is.

    Faults may have parked some: those are retried once, as a person would do. To see whether a run that still
    sleeps or waits could continue later, its body is played from its records.
    """
    runs = current().bindings[Runs]
    loop = asyncio.get_running_loop()
    end_s = loop.time() + SETTLE_S
    await _answer(partial(_retry_parked, runs), end_s)
    while loop.time() < end_s and await _answer(partial(_are_busy, runs), end_s):  # noqa: ASYNC110 - it ends
        await asyncio.sleep(_POLL_S)
    stuck = None
    for run in await _answer(
        partial(find_runs, runs, Filter(statuses=tuple(Status)), limit=_MAX_RUNS), end_s
    ):
        found[run.status.value] += 1
        if stuck is None and not run.has_ended:
            stuck = await _answer(partial(_why_stuck, app, runs, run), end_s)
    return stuck


async def _answer(ask: Callable[[], Awaitable[T]], end_s: float) -> T:
    """Return what the Store answers. An answer may get lost for a while after the last fault, too."""
    while True:
        try:
            return await ask()
        except CoterieError:
            if asyncio.get_running_loop().time() > end_s + SETTLE_S:
                raise
            await asyncio.sleep(_POLL_S)


async def _retry_parked(runs: Runs) -> None:
    for run in await find_runs(runs, Filter(statuses=(Status.PARKED,)), limit=_MAX_RUNS):
        await retry(runs, run.path)


async def _are_busy(runs: Runs) -> bool:
    now = runs.clock.time()
    under_way = Filter(statuses=(Status.RUNNING, *PENDING))
    return bool(await find_runs(runs, under_way, limit=1, may=lambda run: run.wait.wake_at <= now))


async def _why_stuck(app: App, runs: Runs, run: RunRecord) -> ProgramFailure | None:
    told = run.outcome.error
    if run.status is not Status.PARKED:
        run, records = await read_history(runs, run.path)
        told = replay(app.declared(Workflow), app.errors, run, records).problem
    if not told:
        return None
    sentence = f"the run {run.path}, which began on {run.title}, cannot go on: {told}"
    return ProgramFailure(f"workflow {run.workflow}", sentence, Violation(sentence))
