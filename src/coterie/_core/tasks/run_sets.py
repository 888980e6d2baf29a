"""`app.runs(...)`: finds, counts and changes the runs that match a filter."""

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING

from ..concurrency.synchronous import Synchronous, sync_types
from ..effects import recorded, recording
from ..errors import InvalidArgument, NotFound
from ..ports.context import current
from ..runs.client import Runs, caller
from ..runs.filters import RunFilter, is_empty
from ..runs.search import checked_filter, find_runs
from ..runs.state import RunRecord
from ..telemetry.audit import outcome_of
from ..telemetry.logs import redact
from .bulk import CANCEL, DELETE, BulkChange, ChangedRuns, RunChange, retrying
from .status import RunStatus

_log = logging.getLogger("coterie.workflows")

_MAX_FOUND = 10_000


async def find_statuses(
    runs: Runs, given: RunFilter, *, limit: int, after: str, may: Callable[[RunRecord], bool] = lambda _: True
) -> list[RunStatus]:
    """Implement `RunSet.find` and `Workflow.find`."""
    if type(limit) is not int or not 1 <= limit <= _MAX_FOUND:
        raise InvalidArgument(f"limit must be between 1 and {_MAX_FOUND:,}, got {limit!r}")
    wanted = checked_filter(runs, given, after)

    async def read() -> list[RunStatus]:
        return [RunStatus._of(run) for run in await find_runs(runs, wanted, limit=limit, may=may)]

    return await recorded(f"find {wanted.task}", read, list[RunStatus], given, limit, after)


class RunSet(Synchronous):
    """The runs that match a filter. See `App.runs`.

    A caller that acts as a principal needs the permission to manage the cluster. An action visits each run
    once, logs its progress at INFO, and writes an audit line. Without a filter, it needs `all=True`. If it is
    interrupted, a note on the exception gives the value for `after` that continues it.
    """

    def __init__(self, given: RunFilter) -> None:
        """Only Coterie calls this constructor."""
        self._given = given

    def __repr__(self) -> str:
        return redact(f"<runs {' '.join(f'{name}={value!r}' for name, value in self._given.items())}>")

    if TYPE_CHECKING:

        @property
        def sync(self) -> sync_types.BlockingRunSet:
            """The same object for code that is not `async`. Its methods block."""
            ...

    def _runs(self) -> Runs:
        runs = current().bindings.get(Runs)
        if runs is None:
            raise NotFound("the app declares no tasks or workflows")
        who = caller()
        if who is not None:  # Not `authorize`, which the default authorizer skips.
            authorizer = runs.runtime.app.authorizer
            reason = authorizer.admit(who, "manage", "the cluster")
            if reason:
                raise authorizer._denial(runs.runtime.audit, who, "manage", "the cluster", reason)
        return runs

    async def find(self, *, limit: int = 100, after: str = "") -> list[RunStatus]:
        """Return up to `limit` runs (1 to 10,000), the latest start first.

        Args:
            limit: The most runs to return.
            after: For the next page, the `cursor` of the last run.
        """
        return await find_statuses(self._runs(), self._given, limit=limit, after=after)

    async def count(self) -> int:
        """Return the exact number of runs."""
        runs = self._runs()
        wanted = checked_filter(runs, self._given)

        async def read() -> int:
            return (await runs.storage.count(wanted)).total()

        return await recorded("count runs", read, int, self._given)

    async def retry(
        self,
        *,
        restart: bool = False,
        accept_changes: bool = False,
        all: bool = False,  # noqa: A002
        after: str = "",
    ) -> ChangedRuns:
        """Call `Handle.retry` for the runs. Without a `status`, these are failed, parked and retrying.

        With an `error`, that includes the workflows whose step waits for its next attempt.

        Args:
            restart: Start the task or the unfinished steps over, which repeats their effects so far.
            accept_changes: Accept new arguments of recorded steps, and removed fields.
            all: Required if the set has no filter, to confirm that you mean every run.
            after: The cursor of an earlier call, to continue after it.
        """
        change = retrying(restart=restart, accept_changes=accept_changes)
        return await self._apply("retry", change, is_all=all, after=after)

    async def cancel(self, *, all: bool = False, after: str = "") -> ChangedRuns:  # noqa: A002
        """Call `Handle.cancel` for the open runs.

        Args:
            all: Required if the set has no filter, to confirm that you mean every run.
            after: The cursor of an earlier call, to continue after it.
        """
        return await self._apply("cancel", CANCEL, is_all=all, after=after)

    async def delete(self, *, all: bool = False, after: str = "") -> ChangedRuns:  # noqa: A002
        """Delete the finished runs. This frees their ids, so a repeated start with such an id runs again.

        A run is refused while the run that started it is open. So are the chunks of a batch.

        Args:
            all: Required if the set has no filter, to confirm that you mean every run.
            after: The cursor of an earlier call, to continue after it.
        """
        return await self._apply("delete", DELETE, is_all=all, after=after)

    async def _apply(self, verb: str, change: RunChange, *, is_all: bool, after: str) -> ChangedRuns:
        runs = self._runs()
        if is_empty(self._given) and not is_all:
            raise InvalidArgument(f"this would {verb} all runs", hint="give a filter, or pass all=True")
        for name, value in self._given.items():
            if not value:
                raise InvalidArgument(
                    f"the filter {name} is empty, so it would be ignored and select more runs",
                    hint="leave it out",
                )
        if recording() is not None:
            raise InvalidArgument(
                f"cannot {verb} many runs from this task or step: "
                "bulk changes cannot be applied exactly once",
                hint="declare the task or the step with repeatable=True",
            )
        wanted = change.select(runs, self._given, after)
        bulk = BulkChange(runs, change)
        bulk.on_progress = lambda: _log.info(
            "bulk %s of %r is in progress: %s so far", verb, self, bulk.outcome
        )
        failure = None
        try:
            await bulk.apply_to_matches(wanted)
        except BaseException as error:
            failure = error
            error.add_note(f"To continue, pass after={bulk.outcome.after or after!r}.")
            raise
        finally:
            target = f"count={len(bulk.outcome.changed)} {self!r}"
            runs.runtime.audit.action(str(caller() or "app"), f"runs {verb}", target, outcome_of(failure))
        return bulk.outcome
