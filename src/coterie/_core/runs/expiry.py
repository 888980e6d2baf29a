"""The two ways in which a run expires: it times out before it ends, or it is deleted some time afterwards.

The timers in `worker/scheduler.py` call `time_out`. No node deletes finished runs: `ending.py` stores them
under a lease from `retention_of`, and the engine deletes them when that lease ends.
"""

from ..errors import DeadlineExceeded
from ..ports.wire import to_failure
from ..storage.retention import Retention
from . import transitions
from .causes import Cause
from .client import Runs
from .external_pool import ExternalPool
from .ready_queues import EXTERNAL
from .state import RunRecord, Status


def has_timed_out(run: RunRecord, now: float) -> bool:
    """Return whether a run has expired or passed its deadline, and has yet to be cancelled for that."""
    return 0 < run.times_out_at <= now


async def time_out(runs: Runs, path: str) -> None:
    """Cancel a run if it has timed out."""
    now = await runs.clock.now()

    def change(run: RunRecord) -> RunRecord | None:
        if not has_timed_out(run, now):
            return None
        if run.times_out_at == run.request.deadline:
            error = DeadlineExceeded(f"the run {path} did not end within {run.request.timeout_s:g} s")
        else:
            error = DeadlineExceeded(f"the run {path} expired before any node began it")
        return transitions.cancel(run, now=now, cause=Cause.of(to_failure(error)))

    await runs.update(path, change)


def retention_of(runs: Runs, run: RunRecord) -> Retention:
    """Return the leases for a finished run.

    A run that did not succeed is retained for at least `keep_runs_s`, because a person may still need it.
    """
    keep_s = run.request.keep_s
    external = runs.runtime.bindings.get(ExternalPool)
    if external is not None and run.status is Status.DONE and run.routing.pool == EXTERNAL:
        keep_s = external.keep_s(run.path)
    if keep_s is None:
        return runs.retention
    if run.status is not Status.DONE and keep_s <= runs.runtime.config.keep_runs_s:
        return runs.retention
    if keep_s not in runs.other_retentions:
        runs.other_retentions[keep_s] = Retention(runs.store, keep_s)
    return runs.other_retentions[keep_s]
