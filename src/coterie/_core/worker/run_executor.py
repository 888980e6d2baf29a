"""Works on one run, from its claim until it ends, waits in the engine, is parked, or has another owner."""

import asyncio
import logging
from functools import partial

from ..cluster.claims import Lost
from ..effects.error_registry import cut_traceback, drop_tracebacks
from ..errors import Parked
from ..ports.context import CURRENT, Call, own_context
from ..runs import transitions
from ..runs.causes import Cause
from ..runs.ending import park_run
from ..runs.exceptions import AwaitsFix, MustPark, RunSuspended
from ..runs.state import Status, StoredRun
from ..runs.step_archives import restore_steps
from ..runs.tracing import run_span
from ..runs.writer import RunWriter
from ..tasks.outputs import Output
from ..tasks.queries import Query
from ..tasks.task import TaskDefinition
from ..telemetry.secrets import conceal_inputs
from .owned_run import OwnedRun
from .reporting import format_error, report_failure
from .step_executor import StepExecutor
from .task_executor import TaskExecutor
from .workflow_executor import WorkflowExecutor

_log = logging.getLogger("coterie.workflows")

_MAX_TRACEBACK = 4000
_MAX_TAKEOVERS = 20
"""A run is parked after this many takeovers in a row, unless its journal has grown since the last such check.

This limit catches a body that kills its node. The supervisor detects a step that kills its node much sooner.
"""


class RunExecutor:
    """The asyncio task in which this node works on a run. Creating this object starts the task."""

    def __init__(self, owned: OwnedRun) -> None:
        self.owned: OwnedRun = owned
        self.writer: RunWriter = owned.writer
        self.stopped: asyncio.Event = asyncio.Event()
        """Set once this node has stopped working on the run."""
        self._runtime = owned.runs.runtime
        self._executor: TaskExecutor | WorkflowExecutor
        if isinstance(owned.definition, TaskDefinition):
            self._executor = TaskExecutor(owned, owned.definition)
        else:
            self._executor = WorkflowExecutor(owned)
        name = f"coterie-workflow {self.writer.path}"
        self.task: asyncio.Task[None] = asyncio.create_task(self._work(), name=name, context=own_context())

    @property
    def steps(self) -> StepExecutor:
        """The executor of the steps in the run's current generation."""
        return self._executor.steps

    async def _work(self) -> None:
        own_call = Call(self._runtime.name, self._runtime.bindings, run=self.writer.path)
        CURRENT.set(own_call)
        try:
            try:
                if self.owned.is_recovered:
                    await self._recover()
                await self._execute_generation()
                while not self.writer.run.has_ended:  # The body has called `continue_as_new`.
                    await self.steps.stop_saving()
                    self.owned.is_recovered = False
                    self._executor = WorkflowExecutor(self.owned)
                    await self._execute_generation()
            except RunSuspended as suspension:
                drop_tracebacks(suspension)
                await self.writer.save()
            except Lost:
                raise
            except (Exception, MustPark) as error:  # noqa: BLE001 - whatever it is, a person has to see it
                await self._park(error)
                drop_tracebacks(error)
        except Lost as loss:
            drop_tracebacks(loss)
            if self.writer.stored is not None:
                _log.info("the run %s was cancelled or has moved to another node", self.writer.path)
        finally:
            # Otherwise the task's context would keep the run alive through its last step.
            CURRENT.set(own_call)
            await self.steps.stop_saving()
            await self.owned.stalls.close()
            if self.writer.output is not None:
                await self.writer.output.close()
            if isinstance(self._executor, WorkflowExecutor):
                self._executor.release()

    async def _execute_generation(self) -> None:
        with run_span(self.writer.run) as span:
            self.owned.trace = span.carrier
            try:
                await self._executor.execute()
            except MustPark:
                span.fail("Parked")
                raise
            cause = self.writer.run.outcome.cause
            if cause is not None:
                span.fail(cause.code)

    async def _recover(self) -> None:
        """Load the state that earlier owners stored, and finish any work that they left half done."""
        writer = self.writer
        generation = writer.run.progress.generation
        if generation:
            previous_journal = writer.runs.keys.journal(writer.path, generation - 1)
            await writer.delete(await writer.keys_under(previous_journal))
        if self._runtime.app.declared(Query):
            await writer.load_answers()
        await writer.load_journal()
        await self.owned.stalls.load()
        await self.owned.backoffs.load()
        if writer.run.progress.retries:
            await restore_steps(writer)
        if self._runtime.app.declared(Output):
            await writer.load_output()
        if writer.run.ownership.takeovers > _MAX_TAKEOVERS:
            entries = len(writer.records) + len(writer.journal.keys)
            if entries <= writer.run.ownership.entries_at_limit:
                raise MustPark(f"{_MAX_TAKEOVERS} nodes in a row have died at the same step of this run")
            await writer.apply(partial(transitions.with_takeovers, takeovers=1, entries_at_limit=entries))
        for position, record in writer.records.items():
            await self.owned.conclude_pending(position, record)
        await self.owned.stalls.end_recorded()

    async def _park(self, error: BaseException) -> None:
        writer = self.writer
        if writer.run.status is not Status.RUNNING:  # Only the cleanup has failed, which the rescuer repeats.
            _log.error("cleaning up after the run %s failed", writer.path, exc_info=error)
            return
        conceal_inputs(error, self.owned.inputs)
        reason = format_error(error)
        mismatch = ""
        if isinstance(self._executor, WorkflowExecutor):
            mismatch = self._executor.mismatch
        origin = error.__cause__ if isinstance(error, MustPark) else error
        failed_calls = error.failed_calls if isinstance(error, AwaitsFix) else ()
        park = partial(
            transitions.park,
            error=reason,
            error_type=error.error_type if isinstance(error, AwaitsFix) else self._type_of(origin),
            mismatch=mismatch,
            traceback=self._traceback_of(origin),
            failed_calls=failed_calls,
        )
        await self.owned.stalls.end_all()
        await park_run(writer, park)
        text = f"the run {writer.path} is parked: {reason}"
        if failed_calls:  # The error itself has been reported.
            _log.warning("%s", text)
        else:
            await report_failure(self._runtime, writer.run, 1, text, origin or Parked(text))

    def _type_of(self, error: BaseException | None) -> str:
        return "" if error is None else Cause.of(self.owned.runs.errors.to_failure(error)).type_name

    def _traceback_of(self, error: BaseException | None) -> str:
        if error is None:
            return ""
        cut_traceback(error)
        return self.owned.runs.errors.to_failure_with_traceback(error).traceback[-_MAX_TRACEBACK:]

    async def refresh(self) -> None:
        """Stop working on the run if another party has changed its record.

        If the change was a cancellation, a step that is not interruptible may finish first.
        """
        writer = self.writer
        async with writer.lock:
            current = await writer.runs.get(writer.path)
            if writer.stored is None or writer.run.has_ended or self.task.done() or self.task.cancelling():
                return
            if current is None or not self._may_continue(StoredRun(writer.stored, writer.version), current):
                self.task.cancel()
        await self.owned.backoffs.check()

    def _may_continue(self, known: StoredRun, current: StoredRun) -> bool:
        if current.version == known.version:
            return True
        if not current.run.has_claim_of(known.run):
            return False
        if current.run.outcome.interrupting_claim != known.run.outcome.interrupting_claim:
            return False
        if current.run.outcome.cause == known.run.outcome.cause:
            return True  # The change is the run's own write, whose response was lost.
        if self.writer.is_in_doubt or not isinstance(self._executor, WorkflowExecutor):
            return False
        return self._executor.continue_after_cancel(current)
