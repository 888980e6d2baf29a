"""Executes a run of a task. It has no body, and its outcome is the outcome of its only step."""

from functools import partial
from typing import Any

from ..runs import transitions
from ..runs.causes import Cause
from ..runs.ending import end_run
from ..runs.journal import TASK_STEP, read_detail
from ..runs.ready_queues import EXTERNAL, THREADS
from ..tasks.task import TaskDefinition
from .owned_run import OwnedRun
from .step_executor import StepExecutor


class TaskExecutor:
    """Executes one run of `task`."""

    def __init__(self, owned: OwnedRun, task: TaskDefinition[..., Any]) -> None:
        self.steps: StepExecutor = StepExecutor(owned)
        self._owned = owned
        self._writer = owned.writer
        self._task = task

    async def execute(self) -> None:
        """Call the task's function, and end the run. Raises `RunSuspended` if it has to be retried."""
        runs = self._owned.runs
        cancellation = self._writer.run.outcome.cause
        if cancellation is not None:
            await self._end_cancelled(cancellation)
            return
        arguments = await self._writer.read_arguments()
        call = self._task.step_of(arguments, self._owned.decoded_arguments)
        self._owned.decoded_arguments = None
        with runs.operations.begin("execute", self._task.name) as operation:
            record = self._writer.records.get(TASK_STEP)
            if record is None:
                record = await self.steps.execute(call, may_have_started=self._owned.is_recovered)
            detail = read_detail(record.detail)
            if detail.cause is not None:
                operation.result = runs.errors.from_failure(detail.cause.failure)
        attempts = self._writer.run.progress.generation + detail.attempts
        if detail.cause is not None:
            cause = self._owned.as_outcome(detail.cause)
            risk = self._task.retry_risk(arguments)
            await self._owned.fail(cause, [TASK_STEP], attempts=attempts, retry_risk=risk)
            return
        success = partial(
            transitions.succeed,
            now=runs.clock.time(),
            result=record.result,
            journal=b"",
            attempts=attempts,
        )
        await end_run(self._writer, success)

    async def _end_cancelled(self, cause: Cause) -> None:
        progress = self._writer.run.progress
        failed = []
        if progress.began:
            call = self._task.step_of(await self._writer.read_arguments())
            with self._owned.runs.operations.begin("execute", self._task.name):
                record = await self.steps.interrupt(call, may_have_started=True)
            if read_detail(record.detail).cause is not None:
                failed.append(TASK_STEP)
        if self._task.pool == EXTERNAL:
            await self._task.notify_cancelled(self._writer.run, await self._writer.read_arguments())
        risk = ""
        if failed and self._task.pool == THREADS:
            risk = "was cancelled on a thread, which cannot be stopped, so it may have finished its work"
        await self._owned.fail(cause, failed, attempts=progress.attempts, retry_risk=risk)
