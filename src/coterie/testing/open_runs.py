"""What `Cluster.run_until_idle` does with open runs: it ends their backoffs, and says why they remain."""

from contextlib import suppress

from coterie._core.errors import Conflict, NotFound
from coterie._core.kernel.runtime import Runtime
from coterie._core.runs import transitions
from coterie._core.runs.client import Runs
from coterie._core.runs.delays import end_backoffs
from coterie._core.runs.filters import Filter
from coterie._core.runs.search import find_runs
from coterie._core.runs.state import FOREVER_S, RunRecord, Status, StoredRun
from coterie._ops.admin.run_details import show_run

_MAX_SKIPPED = 1000
_MAX_DESCRIBED = 10


async def skip_backoffs(runtime: Runtime) -> bool:
    """Let the tasks and steps in a backoff make their next attempt now. Return whether there were any."""
    runs = runtime.bindings.get(Runs)
    if runs is None:
        return False
    has_skipped = False

    wanted = Filter(statuses=(Status.RETRYING, Status.RUNNING, Status.WAITING))
    never = runs.clock.time() + FOREVER_S / 2

    def may_back_off(run: RunRecord) -> bool:
        return run.status is not Status.WAITING or 0 < run.wait.due_at < never

    for run in await find_runs(runs, wanted, limit=_MAX_SKIPPED, may=may_back_off):
        with suppress(Conflict, NotFound):
            has_skipped |= await _skip_backoffs_of(runs, await runs.find(run.path))
    return has_skipped


async def _skip_backoffs_of(runs: Runs, stored: StoredRun) -> bool:
    """Unlike `retry`, this leaves a run that has failed meanwhile."""
    run, now = stored.run, runs.clock.time()
    if run.status is Status.RETRYING:
        queued = transitions.retry(run, now=now)
    elif await end_backoffs(runs, stored) and run.status is Status.WAITING:
        queued = transitions.wake(run, at=now)
    else:
        return False
    await runs.replace(stored, queued)
    runs.hints.announce(queued)
    return True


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
