"""What `Cluster.run_until_idle` does with open runs: it ends their backoffs, and says why they remain."""

from contextlib import suppress

from coterie._core.errors import Conflict, NotFound
from coterie._core.kernel.runtime import Runtime
from coterie._core.runs import transitions
from coterie._core.runs.client import Runs
from coterie._core.runs.delays import end_backoffs
from coterie._core.runs.filters import Filter
from coterie._core.runs.search import find_runs
from coterie._core.runs.state import Status, StoredRun
from coterie._ops.admin.run_details import show_run

_MAX_SKIPPED = 1000
_MAX_DESCRIBED = 10


async def skip_backoffs(runtime: Runtime) -> None:
    """Let the tasks and steps that wait out a backoff make their next attempt now."""
    runs = runtime.bindings.get(Runs)
    if runs is None:
        return

    wanted = Filter(statuses=(Status.RETRYING, Status.RUNNING, Status.WAITING))
    for run in await find_runs(runs, wanted, limit=_MAX_SKIPPED):
        with suppress(Conflict, NotFound):
            await _skip_backoffs_of(runs, await runs.find(run.path))


async def _skip_backoffs_of(runs: Runs, stored: StoredRun) -> None:
    """Unlike `retry`, this leaves a run that has failed meanwhile."""
    run, now = stored.run, runs.clock.time()
    if run.status is Status.RETRYING:
        queued = transitions.retry(run, now=now)
    elif await end_backoffs(runs, stored) and run.status is Status.WAITING:
        queued = transitions.wake(run, at=now)
    else:
        return
    await runs.replace(stored, queued)
    runs.hints.announce(queued)


async def describe_open_runs(runtime: Runtime) -> list[str]:
    """Return a sentence for each of the latest runs that are queued, running or retrying."""
    runs = runtime.bindings.get(Runs)
    if runs is None:
        return []
    wanted = Filter(statuses=(Status.QUEUED, Status.RUNNING, Status.RETRYING))
    sentences = []
    for run in await find_runs(runs, wanted, limit=_MAX_DESCRIBED):
        with suppress(NotFound):
            detail = await show_run(runtime, run.path)
            sentence = f"{run.path} {detail.story}"
            if detail.last_error and detail.last_error not in sentence:
                sentence += f" (last error: {detail.last_error})"
            sentences.append(sentence)
    return sentences
