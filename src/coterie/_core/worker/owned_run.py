"""What the executors of one run share while this node owns it."""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import Any

from ..effects import StepRecord, is_cancelled
from ..effects.journal import PendingCommits
from ..errors import Cancelled, CoterieError
from ..ports.context import Carrier
from ..replay.definition import WorkflowDefinition
from ..runs import transitions
from ..runs.causes import Cause
from ..runs.client import Runs
from ..runs.ending import end_run
from ..runs.exceptions import MustPark, RunSuspended
from ..runs.writer import RunWriter
from .capacity import Capacity
from .reporting import format_error, report_failure

__all__ = ["OwnedRun"]

_log = logging.getLogger("coterie.workflows")

_MAX_REPORTED = 6


class OwnedRun:
    """A run that this node has claimed."""

    def __init__(
        self,
        writer: RunWriter,
        definition: WorkflowDefinition[..., Any],
        capacity: Capacity,
        *,
        is_recovered: bool,
    ) -> None:
        self.runs: Runs = writer.runs
        self.writer: RunWriter = writer
        self.definition: WorkflowDefinition[..., Any] = definition
        self.capacity: Capacity = capacity
        self.is_recovered: bool = is_recovered
        """Whether an earlier owner may have worked on the run's current generation."""
        self.must_save: bool = False
        """Whether a caller awaits the run's first commit, which must then not wait for a transaction."""
        self.trace: Carrier | None = None
        """The context of the span for this node's work on the run."""
        self._reported: list[Cause] = []

    async def pause(self, seconds: float) -> None:
        """Save the run and sleep in memory. Raises `RunSuspended` if the node is shutting down."""
        await self.writer.save()
        if self.capacity.is_leaving:
            raise RunSuspended
        try:
            await self.runs.runtime.ports.clock.sleep(seconds)  # The test helper `run_workflow` skips this.
        except asyncio.CancelledError:
            if is_cancelled():
                raise

    async def conclude_pending(self, record: StepRecord) -> StepRecord:
        """Return `record` once any external resource enlisted in its transaction has also committed."""
        if not record.pending:
            return record
        commits = self.runs.runtime.bindings.get(PendingCommits)
        if commits is not None:  # A newer version of the application may no longer have such a resource.
            try:
                await self.writer.retry_outages(partial(commits.conclude, record.pending))
            except CoterieError as error:
                raise MustPark(str(error)) from error
        return record

    async def fail(
        self, cause: Cause, *, journal: bytes, attempts: int, error: BaseException | None = None
    ) -> None:
        """End the run as failed or cancelled. `error` is the exception behind `cause`, if available."""
        is_reported = any(cause.is_same_error(each) for each in self._reported)
        if cause.code != Cancelled.code and not is_reported:
            subject = f"the {self.definition.kind} {self.writer.path}"
            await self.report(subject, cause, error or self.runs.error_of(cause), attempt=1)
        now = self.runs.clock.time()
        await end_run(
            self.writer,
            partial(transitions.end_undone, now=now, cause=cause, journal=journal, attempts=attempts),
        )

    async def report(self, subject: str, cause: Cause, error: BaseException, *, attempt: int) -> None:
        """Report a final error. A declared error is an expected outcome, so it is only logged at INFO."""
        self._reported.append(cause)
        del self._reported[:-_MAX_REPORTED]
        if self.writer.stored is None:  # Saving may reveal that another run already has this id.
            await self.writer.save()
        text = f"{subject} failed: {format_error(error)}"
        if self.is_declared(error):
            _log.info("%s", text)
        else:
            await report_failure(self.runs.runtime, self.writer.run, attempt, text, error)

    def is_declared(self, error: BaseException) -> bool:
        """Return whether the app declares an error."""
        return self.runs.errors.find(error) is not None
