"""The two ways in which a run expires: it times out before it ends, or it is deleted some time afterwards.

The timers in `worker/scheduler.py` call `time_out`. No node deletes finished runs: `ending.py` stores them
under a lease from `retention_of`, and the engine deletes them when that lease ends.
"""

from ..errors import CoterieError, DeadlineExceeded, error_of_code
from ..kernel.settings.config import NodeConfig
from ..ports.wire import to_failure
from ..ranges import DAY_S
from ..storage.retention import Retention
from . import transitions
from .causes import Cause
from .client import Runs, kept_s
from .external_pool import ExternalPool
from .ready_queues import EXTERNAL
from .state import RunRecord, Status

_UNRESOLVED_S = 180 * DAY_S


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
    """Return the leases for a finished run."""
    keep_s = run.request.keep_s
    external = runs.runtime.bindings.get(ExternalPool)
    if external is not None and run.status is Status.DONE and run.routing.pool == EXTERNAL:
        keep_s = external.keep_s(run.path)
    if keep_s is None or run.status is not Status.DONE or run.request.keeps_id:
        keep_s = max(keep_s or 0, usual_retention_s(runs.runtime.config, run))
    if keep_s == runs.retention.seconds:
        return runs.retention
    if keep_s not in runs.other_retentions:
        runs.other_retentions[keep_s] = Retention(runs.store, keep_s)
    return runs.other_retentions[keep_s]


def usual_retention_s(config: NodeConfig, run: RunRecord) -> float:
    """Return how long a run is kept unless its task says otherwise. Work that was never done is kept long."""
    cause = run.outcome.cause
    is_undeclared = cause is not None and error_of_code(cause.code) is not CoterieError
    has_failed = run.status is Status.FAILED and run.progress.began > 0  # Otherwise it has expired.
    if config.keep_runs_s is None and has_failed and is_undeclared:
        return _UNRESOLVED_S
    return kept_s(config)
