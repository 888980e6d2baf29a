"""Finds runs, on either kind of storage."""

from collections.abc import Callable, Sequence
from contextlib import aclosing, suppress

from ..errors import CorruptData, InvalidArgument, NotFound
from ..maps.batches import read_many
from .client import Runs
from .filters import Filter, RunFilter, parse_filter
from .state import RunRecord
from .storage import PAGE, TimedRun


async def find_runs(
    runs: Runs, wanted: Filter, *, limit: int = 100, may: Callable[[RunRecord], bool] = lambda _run: True
) -> list[RunRecord]:
    """Return up to `limit` matching runs that `may` accepts. The latest start comes first."""
    found: list[RunRecord] = []
    async with aclosing(runs.storage.find(wanted, min(limit, PAGE))) as matches:
        async for page in matches:
            found.extend(run for run in page if may(run))
            if len(found) >= limit:
                break
    return found[:limit]


def checked_filter(runs: Runs, given: RunFilter, after: str = "") -> Filter:
    """Return the filter that a user has given. Raises `InvalidArgument`."""
    wanted = parse_filter(given, now=runs.clock.time(), after=after)
    if wanted.arguments and runs.payload_hook.is_active:
        raise InvalidArgument(
            "the app's payload codec hides the arguments, so runs cannot be searched by them",
            hint="start runs with attributes, and search by those",
        )
    return wanted


async def due_runs(runs: Runs, now: float, limit: int) -> list[TimedRun]:
    """Return the first runs whose timer or timeout is due."""
    due: list[TimedRun] = []
    async with aclosing(runs.storage.timers(runs.clock)) as pages:
        async for timers in pages:
            due.extend(timer for timer in timers if timer.time <= now)
            if len(due) >= limit:
                break
    return due[:limit]


async def read_runs(runs: Runs, paths: Sequence[str]) -> dict[str, RunRecord]:
    """Return runs by their paths, with few round trips. Missing and corrupt ones are left out."""
    found = {}

    async def read(path: str) -> None:
        with suppress(NotFound, CorruptData):
            found[path] = await runs.read(path)

    await read_many(runs.store, paths, read)
    return {path: found[path] for path in paths if path in found}
