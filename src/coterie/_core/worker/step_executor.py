"""A run on the node that owns it: how steps are executed and retried, and how the run leaves the node.

`Run` has the logic that tasks and workflows share. `TaskRun` executes the single step of a task, and
`WorkflowRun` (in `workflow_run.py`) adds a body that is replayed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable
from contextvars import Context
from functools import partial
from typing import Any

from msgspec.structs import replace

from ..cluster.claims import Lost
from ..codec import UNENCODABLE
from ..concurrency.background import cancel_and_wait
from ..concurrency.stepping import within
from ..effects import (
    Again,
    Execution,
    Failed,
    RetryPolicy,
    Step,
    StepRecord,
    Tries,
    is_cancelled,
    is_outage,
    ownership_lost,
)
from ..effects.journal import PendingCommits
from ..effects.outcomes import came_through_a_handle
from ..effects.pages import Send
from ..errors import (
    Cancelled,
    Conflict,
    CoterieError,
    DeadlineExceeded,
    Diverged,
    InvalidArgument,
    NodeLost,
    Outcome,
    Parked,
    RemoteError,
    outcome_of,
)
from ..ports.context import CURRENT, Call, Carrier, Isolated, Metadata, own_context
from ..ports.store import Commit
from ..replay.commands import FinalError, RunningStep, StepCall, StepKind
from ..replay.definition import WorkflowDefinition
from ..replay.event_loop import MustPark
from ..runs.client import Runs
from ..runs.output_log import OutputState, OutputWriter
from ..runs.payloads import check_size
from ..runs.queues import TICKS
from ..runs.state import TASK_STEP, UNDO, Cause, RunHead, Status, StepDetail, clipped, encode, read_detail
from ..runs.writer import OwnedRun
from ..storage.commits import joined
from ..storage.reading import read_all
from ..tasks.steps import encode_result
from ..tasks.task import Task
from ..telemetry.logs import redact, unexpected
from .body_driver import RunSuspended
from .capacity import RunLoad
from .reporting import report_failure
from .step_kinds import kind_of
from .tracing import playing, stepping

__all__ = ["INTERRUPTED", "Run", "TaskRun", "format_error"]

_log = logging.getLogger("coterie.workflows")

INTERRUPTED = Cause(Cancelled.code, "it was interrupted", "", Outcome.NOT_APPLIED)
_RETRY = RetryPolicy()
_UNDO = RetryPolicy(attempts=100, longest_s=60.0)
"""The retry policy for an undo. It retries for most of an hour, and then the run is parked."""
_MANY_FAILURES = 5
"""After this many outages, the retries of a step are logged as warnings."""
_MAX_TAKEOVERS = 20
"""A run is parked after this many takeovers in a row, unless its journal has grown since the last such check.

This limit catches a body that kills its node. The supervisor detects a step that kills its node much sooner.
"""
_MAX_UNSAVED_S = 0.05
"""How long unsaved records wait to share a transaction's commit before they are committed separately."""


class Run(OwnedRun):
    """A run on the node that owns it. If `adopted` is true, another node may have worked on it before."""

    busy: int = 0
    """How many steps are in progress, not counting those that only wait for a child."""
    _uninterruptible = 0  # How many of the steps in progress are not `interruptible`.
    last_failure: Cause | None = None
    """The latest undeclared error with which a step finally failed on this node."""
    _trace: Carrier | None = None
    _saving: asyncio.Task[None] | None = None
    _reported: tuple[tuple[str, str], ...] = ()  # The code and the message of the latest reported errors.

    def __init__(
        self,
        runs: Runs,
        workload: RunLoad,
        workflow: WorkflowDefinition[..., Any],
        head: RunHead,
        version: int,
        *,
        adopted: bool,
    ) -> None:
        super().__init__(runs, head, version)
        self.workflow: WorkflowDefinition[..., Any] = workflow
        self.workload: RunLoad = workload
        self.adopted: bool = adopted
        self.must_save: bool = False
        """Whether a caller awaits the run's first commit, which must then not wait for a transaction."""
        self.over: asyncio.Event = asyncio.Event()
        """Set once this node has stopped working on the run."""
        self.task: asyncio.Task[None] = asyncio.create_task(
            self._work(), name=f"coterie-workflow {self.path}", context=own_context()
        )
        self._runtime = runs.runtime

    # Hooks for subclasses.

    async def play(self) -> bool:
        """Work on the run until it ends. Return True if only the turn ended, by `continue_as_new`."""
        raise NotImplementedError

    def number(self, position: str) -> int:
        """Return the `StepDetail.number` for the record of a call."""
        return 1

    def has_number(self, position: str) -> bool:
        """Return whether the call at `position` has been assigned a sequence number."""
        return False

    def drop_number(self, position: str) -> None:
        """Release the sequence number of a call that has certainly committed no record with it."""

    async def suspend(self) -> None:
        """Store the state that the next owner needs. Called after `RunSuspended` was raised."""
        await self.save()

    def continue_after_cancel(self, head: RunHead, version: int) -> bool:
        """Adopt the cancelled `head` if a step must finish first. Return False to stop the run now."""
        return False

    @property
    def mismatch(self) -> str:
        """The value to store in `RunHead.mismatch` if the run is parked now."""
        return ""

    @property
    def past_pivot(self) -> bool:
        """Whether a pivot step has succeeded."""
        return False

    # The lifecycle of a run on this node.

    @property
    def is_leaving(self) -> bool:
        """Implement `RunOfStep.is_leaving`."""
        return self.workload.leaving

    async def _work(self) -> None:
        """Work until the run ends, is suspended, is parked, or belongs to another node."""
        try:
            try:
                if self.adopted:
                    await self._recover()
                while await self._play_traced():
                    self.adopted = False
            except RunSuspended:
                await self.suspend()
            except Lost:
                raise
            except (Exception, MustPark) as error:  # noqa: BLE001 - whatever it is, a person has to see it
                why = format_error(error)
                await self.update_head(
                    status=Status.PARKED, error=why, mismatch=self.mismatch, owner="", slot=""
                )
                cause = error.__cause__ if isinstance(error, MustPark) else error
                text = f"the run {self.path} is parked: {why}"
                await report_failure(self._runtime, self.head, 1, text, cause or Parked(text))
        except Lost:
            if self.stored is not None:
                _log.info("the run %s was cancelled or has moved to another node", self.path)
        finally:  # Otherwise the task's context would keep the run alive through its last step.
            CURRENT.set(Call(self._runtime.name, self._runtime.bindings))
            if self._saving is not None:
                await cancel_and_wait([self._saving])
            if self.output is not None:
                await self.output.close()

    async def _recover(self) -> None:
        """Load the state that earlier owners stored, and finish any work that they left half done."""
        if self.head.turn:
            previous = self.runs.keys.journal(self.path, self.head.turn - 1)
            entries = await self.retry_outages(partial(read_all, self.runs.store, previous))
            await self.delete([entry.key for entry in entries])
        if self.runs.queries:
            await self.load_answers()
        await self.load()
        if self.runs.outputs:
            await self.load_output()
        if self.head.takeovers > _MAX_TAKEOVERS:
            if (recorded := len(self.records) + len(self.journal.keys)) <= self.head.recorded:
                raise MustPark(f"{_MAX_TAKEOVERS} nodes in a row have died at the same step of this run")
            await self.update_head(takeovers=1, recorded=recorded)
        for record in self.records.values():
            await self._conclude_pending(record)

    async def _play_traced(self) -> bool:
        with playing(self.head) as span:
            self._trace = span.carrier
            try:
                continued = await self.play()
            except MustPark:
                span.fail("Parked")
                raise
            if self.head.cause is not None:
                span.fail(self.head.cause.code)
            return continued

    async def fail(self, cause: Cause, error: BaseException | None, **changes: Any) -> None:
        """End the run as failed or cancelled. `error` is the exception behind `cause`, if available."""
        status = Status.CANCELLED if cause.code == Cancelled.code else Status.FAILED
        if status is Status.FAILED and (cause.code, cause.message) not in self._reported:
            await self._report(f"the {self.workflow.kind} {self.path}", error or self.runs.error_of(cause), 1)
        await self.end(status=status, cause=cause, **changes)

    async def _report(self, subject: str, error: BaseException, attempt: int) -> None:
        """Report a final error. A declared error is an expected outcome, so it is only logged at INFO."""
        if self.stored is None:  # Saving may reveal that another run already has this id.
            await self.save()
        text = f"{subject} failed: {format_error(error)}"
        if self._is_declared(error):
            _log.info("%s", text)
        else:
            await report_failure(self._runtime, self.head, attempt, text, error)

    async def _conclude_pending(self, record: StepRecord) -> StepRecord:
        """Return `record` once any external resource enlisted in its transaction has also committed."""
        # A newer version of the application may no longer have such a resource.
        if record.pending and (commits := self._runtime.bindings.get(PendingCommits)) is not None:
            try:
                await self.retry_outages(partial(commits.conclude, record.pending))
            except CoterieError as error:
                raise MustPark(str(error)) from error
        return record

    async def pause(self, seconds: float) -> None:
        """Save the run and sleep in memory. Raises `RunSuspended` if the node is shutting down."""
        await self.save()
        if self.is_leaving:
            raise RunSuspended
        try:
            await self._runtime.ports.clock.sleep(seconds)  # The test helper `run_workflow` skips this.
        except asyncio.CancelledError:
            if is_cancelled():
                raise

    async def write_output(self, step: RunningStep, output: str, value: bytes) -> None:
        """Implement `RunOfStep.write_output`."""
        position = step.key.removeprefix(self.journal.prefix)
        kind = kind_of(step.call.undo if position.endswith(UNDO) else step.call.function)
        if kind.records_itself or kind.commits_elsewhere:
            raise InvalidArgument(
                f"a transaction cannot write to the output {output!r}, because it may run several times",
                hint="write in another step",
            )
        self.output = self.output or OutputWriter(self, OutputState())
        while self.output.is_full:
            await self.output.flush()
        if step.execution is None or step.execution.has_exited or position in self.records:
            raise InvalidArgument(f"the step {step.call.name!r} has ended, so it cannot write to {output!r}")
        self.output.write(output, self.step_id(position), value)

    async def _retract_output(self, position: str) -> None:
        if self.output is not None:
            await self.output.retract(self.step_id(position))

    # Executing one step.

    async def execute(self, call: StepCall, *, undoes: bool = False, unsure: bool = False) -> StepRecord:
        """Execute a step or its undo until it succeeds or runs out of attempts; return its record.

        `unsure` means that an earlier owner may have begun the step.
        """
        kind = kind_of(call.undo if undoes else call.function)
        position = call.position + UNDO if undoes else call.position
        if undoes and position in self.records:
            return self.records[position]
        began, after = self.runs.clock.time(), None
        policy = _UNDO if undoes else _RETRY if call.retry is None else call.retry.applied_to(_RETRY)
        while True:
            if self.workload.leaving:
                raise RunSuspended
            if self.must_save or not kind.records_itself:
                await self.save()
            if self.answers:
                await self.store_answers()
            execution = Execution(
                self.journal,
                f"{self.journal.prefix}{position}/",
                new=after is None and not (unsure or undoes),
                repeatable=call.repeatable or kind.is_a_run or kind.commits_elsewhere,
            )
            attempt = _Attempt(self, call, kind, position, execution, began=began)
            verdict = await self._attempt_supervised(attempt, policy, after, unsure=unsure or undoes)
            if isinstance(verdict, StepRecord):
                if self.is_branching:  # With one branch, the record can wait for the body's next commit.
                    await self.save()
                return verdict
            if isinstance(error := verdict.error, Lost | RunSuspended | MustPark):
                raise error
            await self._retract_output(position)
            self.has_stray_keys |= execution.has_called
            if kind.records_itself and (found := await self.committed(position)) is not None:
                return await self._conclude_pending(found)
            unsure = (
                unsure or error is None or execution.may_have_acted or outcome_of(error) is Outcome.UNKNOWN
            )
            if isinstance(verdict, Again):
                await self._back_off(attempt, after := verdict)
            elif record := await self._give_up(attempt, verdict, unsure=unsure):
                return record
            else:
                after = Again(0.0, verdict.tries)

    async def _attempt_supervised(
        self, attempt: _Attempt, policy: RetryPolicy, after: Again | None, *, unsure: bool
    ) -> StepRecord | Again | Failed:
        """Make one attempt if the supervisor admits it. Return the step's record, or the verdict."""
        call, kind, supervisor = attempt.call, attempt.kind, self._runtime.supervisor
        if after is None and self.head.is_orphaned and self.workflow.crashed == "fail":
            hint = "see what it has done, and retry it"
            return Failed(Tries(1), NodeLost("its node has died or stopped", hint=hint))
        busy, until = not kind.is_a_run, None
        deaths = int(busy and unsure and self.adopted and self.head.takeovers > 0)
        async with supervisor.admit(attempt.execution, policy, after=after, deaths=deaths) as verdict:
            if verdict is not None:
                return verdict
            # A child run enforces its own deadline.
            if call.timeout_s is not None and busy and not attempt.undoes:
                until = asyncio.get_running_loop().time() + call.timeout_s
            is_uninterruptible = attempt.undoes or not call.interruptible
            self.busy += busy
            self._uninterruptible += is_uninterruptible
            timer = None
            if kind.records_itself and not self.is_saved:
                timer = asyncio.get_running_loop().call_later(_MAX_UNSAVED_S, self._save_in_background)
            try:
                return await attempt.make(self._trace, until)
            except BaseException as error:  # noqa: BLE001 - even `sys.exit()`, which would kill node after node
                failure = error
            finally:
                self.busy -= busy
                self._uninterruptible -= is_uninterruptible
                if timer is not None:
                    timer.cancel()
            if not (attempt.is_final(failure) or is_cancelled()):
                await self.save()  # The supervisor stores its attempt count under the run's fence.
            return await supervisor.judge(
                attempt.execution, failure, policy, after=after, deadline=until, is_final=attempt.is_final
            )

    def _save_in_background(self) -> None:
        """Commit the unsaved records in the background, because the transaction is taking too long."""
        self._saving = asyncio.create_task(self.save(), context=Context())

    async def _back_off(self, attempt: _Attempt, verdict: Again) -> None:
        if (error := verdict.error) is not None:
            level = logging.INFO if 0 < verdict.tries.outages < _MANY_FAILURES else logging.WARNING
            text = "%s of %s failed and will be retried: %s"
            _log.log(
                level, text, attempt.call.name, self.path, format_error(error), exc_info=unexpected(error)
            )
        await self.before_retry(attempt.execution, verdict)
        await self.check_owned()  # Otherwise the retry could run after another node has undone the step.

    async def before_retry(self, execution: Execution, verdict: Again) -> None:
        """Wait out the backoff before a step's next attempt."""
        await self.pause(verdict.pause_s)

    async def _give_up(self, attempt: _Attempt, verdict: Failed, *, unsure: bool) -> StepRecord | None:
        """Record a step's final error, or raise `MustPark` if the run must be parked.

        Returns None if the step turns out to have committed in another database. One more attempt then
        fetches its result.
        """
        call, kind = attempt.call, attempt.kind
        failure = verdict.error.error if isinstance(verdict.error, FinalError) else verdict.error
        if kind.parks(verdict, has_effects=attempt.execution.has_effects):
            if isinstance(failure, Parked) and not verdict.tries.deaths:
                raise MustPark(f"{failure.message}. Resume that run, and then this one") from None
            remedy = (
                ". If no change of the code can make it match, `coterie workflows restart` starts it over"
            )
            why = format_error(failure) + remedy * isinstance(failure, Diverged)
            raise MustPark(f"the step {call.name!r} cannot go on: {why}") from failure
        if attempt.undoes:
            raise MustPark(
                f"the step {call.name!r} could not be undone: {format_error(failure)}"
            ) from failure
        cause = self._cause(call, kind, failure, unsure=unsure)
        if isinstance(verdict.error, FinalError):
            cause = cause.preserving(verdict.error.error)
        has_acted = await self.settle(call, cause)
        if has_acted and kind.commits_elsewhere:
            return None
        # A workflow body may expect and catch a declared or built-in error, so such an error is not reported
        # here. If the body does not catch it, the run reports it when it fails.
        if call.is_of_a_task or (unexpected(failure) is not None and not self._is_declared(failure)):
            self._reported = (*self._reported[-_MANY_FAILURES:], (cause.code, cause.message))
            subject = f"the task {self.path}" if call.is_of_a_task else f"{call.name} of {self.path}"
            await self._report(subject, failure, max(verdict.tries.failures, 1))
        self.note_step_error(cause, failure)
        if not self._is_declared(failure):
            self.last_failure = cause
        return await self._record_failure(
            call, cause, verdict.tries.failures, attempt.began, has_acted=has_acted
        )

    def note_step_error(self, cause: Cause, error: BaseException) -> None:
        """Remember the original exception for an error that is recorded as `cause`."""

    async def interrupt(self, call: StepCall, *, unsure: bool) -> StepRecord:
        """Record that a step was interrupted, unless the step turns out to have a record already.

        `unsure` means that the step may have begun.
        """
        if call.is_transaction:
            await self.committed(call.position)
        if (found := self.records.get(call.position)) is not None:
            await self.save()
            return await self._conclude_pending(found)
        await self._retract_output(call.position)
        self.has_stray_keys |= unsure
        if unsure and not call.is_transaction:  # No commit of the step may be applied after its undo.
            await self.save()
            execution = Execution(self.journal, f"{self.journal.prefix}{call.position}/")
            await self._runtime.supervisor.fence(execution)
        cause = replace(INTERRUPTED, outcome=Outcome.UNKNOWN) if unsure else INTERRUPTED
        has_acted = await self.settle(call, cause)
        return await self._record_failure(
            call, cause, 1, self.runs.clock.time(), has_acted=has_acted, interrupted=True
        )

    async def settle(self, call: StepCall, cause: Cause) -> bool:
        """Give up a step that will not finish, and return whether it may have left an effect."""
        kind, step = kind_of(call.function), RunningStep(self.journal.prefix + call.position, self, call)
        if kind.commits_elsewhere:  # Only the owner may prevent the step from ever committing.
            await self.check_owned()
        return await self.retry_outages(partial(kind.settle, step, cause))

    async def _record_failure(
        self,
        call: StepCall,
        cause: Cause,
        attempts: int,
        began: float,
        *,
        has_acted: bool,
        interrupted: bool = False,
    ) -> StepRecord:
        """Record that a step failed, unless a commit whose response was lost has already recorded it."""
        cause = replace(cause, outcome=Outcome.UNKNOWN if has_acted else Outcome.NOT_APPLIED)
        record = StepRecord(
            call.name, b"", self.detail(call, attempts, began, cause, interrupted=interrupted)
        )
        # A failed pivot makes the run undoable again.
        changes = {"pivot": ""} if call.pivot and not self.past_pivot else {}
        if not (changes or call.is_transaction or self.is_branching):
            self.add(call.position, record)
        elif not await self.store(changes, new=(call.position, record)):
            if (found := await self.committed(call.position)) is None:
                raise Lost
            return await self._conclude_pending(found)
        return record

    def _cause(self, call: StepCall, kind: StepKind, failure: BaseException, *, unsure: bool) -> Cause:
        """Return a step's final error in stored form. Raises `MustPark` if a pivot forbids undoing."""
        is_atomic = kind.records_itself or kind.commits_elsewhere
        # An error from a handle gives the outcome of that one operation. It says nothing about what the
        # function did before.
        after_effect = came_through_a_handle(failure) and not is_atomic
        unsure = (unsure and not is_atomic) or (after_effect and not self._is_declared(failure))
        pivot_did_nothing = call.pivot and not self.past_pivot and not unsure
        if self.head.pivot and not pivot_did_nothing and not self._is_declared(failure):
            raise MustPark(
                f"the step {call.name!r} failed, and after the pivot {self.head.pivot!r} there is no "
                f"way back: {format_error(failure)}. Fix the cause, and resume the run to retry the step"
            ) from failure
        cause = replace(
            Cause.of(self.runs.errors.to_failure_with_traceback(failure)), after_effect=after_effect
        )
        return replace(cause, outcome=Outcome.UNKNOWN) if unsure else cause

    def detail(
        self,
        call: StepCall,
        attempts: int,
        began: float,
        cause: Cause | None = None,
        *,
        interrupted: bool = False,
    ) -> bytes:
        """Return the encoded `StepDetail` for a record that is about to be committed.

        This assigns the record its sequence number, so the body receives no later record before this one.
        """
        now = self.runs.clock.time()
        detail = StepDetail(
            now,
            call.digests[-1],
            cause=cause,
            attempts=attempts,
            took_s=max(now - began, 0.0),
            number=self.number(call.position),
            needs_undo=call.undo is not None and call.may_have_acted(cause),
            interrupted=interrupted,
        )
        return encode(detail)

    def _is_declared(self, error: BaseException) -> bool:
        return self.runs.errors.find(error) is not None


class _Attempt:
    """One attempt at a step or at its undo. `position` is the position of the resulting record."""

    def __init__(
        self, run: Run, call: StepCall, kind: StepKind, position: str, execution: Execution, *, began: float
    ) -> None:
        self.run = run
        self.call = call
        self.kind = kind
        self.position = position
        self.execution = execution
        self.began = began
        self.undoes = position != call.position
        self.name = f"undo {call.name}" if self.undoes else call.name

    async def make(self, trace: Carrier | None, until: float | None) -> StepRecord:
        """Call the function and return the step's record. `until` is a deadline on the loop's clock."""
        run, call, execution, runtime = self.run, self.call, self.execution, self.run.runs.runtime
        number = execution.pages.tries.failures + 1
        step = RunningStep(execution.pages.prefix[:-1], run, call, number, execution)
        scope = _RecordingStep(self, number) if self.kind.records_itself else execution
        span, context = stepping(trace, self.name, number), run.head.context
        metadata = Metadata(context).with_trace(span.carrier) if span.carrier or context else None
        CURRENT.set(Call(runtime.name, runtime.bindings, until, metadata, execution=scope, work=step))
        function = call.undo if self.undoes else call.function
        with span, runtime.operations.begin("undo" if self.undoes else "step", call.name, function):
            result = await execution.run(partial(self._work, step, until), self._is_answer)
        if run.output is not None:
            await run.output.flush()
        try:
            check_size(encoded := b"" if self.undoes else encode_result(call.result, result))
        except (*UNENCODABLE, InvalidArgument) as error:
            raise MustPark(f"the result of the step {call.name!r} cannot be stored: {error}") from error
        if self.kind.records_itself:
            record = run.records[self.position] = StepRecord(
                self.name, encoded, run.records[self.position].detail
            )
        else:
            run.add(
                self.position, record := StepRecord(self.name, encoded, run.detail(call, number, self.began))
            )
        return record

    def _work(self, step: RunningStep, until: float | None) -> Awaitable[Any]:
        given = (self.call.undo_arguments if self.undoes else self.call.arguments).isolated()
        # Use a separate context, so that no retry or later step sees context variables that the step sets.
        working = Isolated(self.kind.attempt(step, given))
        return working if until is None else within(_awaited(working), until, self._timeout_error)

    def _timeout_error(self) -> DeadlineExceeded:
        return DeadlineExceeded(f"the step {self.call.name!r} took longer than {self.call.timeout_s:g} s")

    def _is_answer(self, error: BaseException) -> bool:
        return self.is_final(error) and not isinstance(error, Lost | RunSuspended | Parked)

    def is_final(self, error: BaseException) -> bool:
        """Return whether a retry would fail in the same way. Every error from a child run is final."""
        if (
            isinstance(error, Lost | RunSuspended | MustPark)
            or self.kind.is_a_run
            or self.run.runs.errors.find(error)
        ):
            return True
        if isinstance(error, RemoteError | FinalError):
            return isinstance(error, FinalError)
        return isinstance(error, CoterieError) and not is_outage(error) and not isinstance(error, Diverged)


class _RecordingStep(Step):
    """The scope of a transaction that runs as a step. The transaction's commit also stores the record."""

    is_final = keeps_answers = True

    def __init__(self, attempt: _Attempt, number: int) -> None:
        self._attempt = attempt
        self._number = number
        self._conflicts = 0

    def scope(self) -> Step:
        """Return itself."""
        return self

    def forked(self, task: asyncio.Future[Any]) -> None:
        """Do nothing."""

    async def commit(self, commit: Commit, send: Send, answer: bytes = b"", pending: str = "") -> int:
        attempt, run = self._attempt, self._attempt.run
        # If the call already has a number, an earlier commit with that number may still arrive.
        is_first = not run.has_number(attempt.call.position)

        async def send_both(recording: Commit) -> int:
            try:
                return await send(joined(commit, recording))
            except Conflict as error:
                if is_first:  # Don't hold up other records while the function runs again.
                    run.drop_number(attempt.call.position)
                self._conflicts += 1
                # Most conflicts come from concurrent writers, so check the run's fence only from the second
                # conflict on.
                conditions = Commit(checks=recording.checks)
                if self._conflicts > 1 and (lost := await ownership_lost(run.runs.store, conditions, error)):
                    await run.check_owned()
                    raise lost from error
                raise

        detail = run.detail(attempt.call, self._number, attempt.began)
        return await run.transact(
            attempt.position, StepRecord(attempt.name, answer, detail, pending), send_both
        )


class TaskRun(Run):
    """A run of a task. It has no body, and its outcome is the outcome of its only step."""

    workflow: Task[..., Any]

    async def play(self) -> bool:
        head = self.head
        if head.cause is not None and head.not_started:
            await self.fail(head.cause, None, journal=self.history())
            return False
        call, record = self.workflow.step_of(await self.arguments()), self.records.get(TASK_STEP)
        with self._runtime.operations.begin("play", self.workflow.name) as operation:
            if head.cause is not None:
                await self.interrupt(call, unsure=True)
                await self.fail(head.cause, None, journal=self.history())
                return False
            record = record or await self.execute(call, unsure=self.adopted)
            detail = read_detail(record.detail)
            if detail.cause is not None:
                operation.result = self.runs.errors.from_failure(detail.cause.failure)
        if detail.cause is None:
            await self.end(status=Status.DONE, result=record.result, attempts=detail.attempts, journal=b"")
        else:
            await self.fail(detail.cause, None, attempts=detail.attempts, journal=b"")
        return False

    async def before_retry(self, execution: Execution, verdict: Again) -> None:
        """Leave the task in the engine, where a timer makes it ready after the backoff."""
        if verdict.error is None:  # That timer has fired, although this node's own clock says otherwise.
            return
        await self._runtime.supervisor.postpone(execution, verdict)
        due = await self.runs.clock.after(verdict.pause_s)
        # Only the lender can use a borrowed slot, and a tick's slot keeps other ticks from overtaking it.
        keeps_slot = self.head.has_borrowed or self.head.queue == TICKS.name
        slot = self.head.slot if keeps_slot else ""
        error = format_error(verdict.error)
        await self.update_head(
            status=Status.DUE,
            due=due,
            owner="",
            slot=slot,
            takeovers=0,
            error=error,
            attempts=verdict.tries.failures + 1,
        )
        raise RunSuspended


def format_error(error: BaseException) -> str:
    """Format an error for logs and heads, with secrets redacted and long messages truncated."""
    if isinstance(error, RemoteError) and error.type_name:
        return clipped(redact(f"{error.type_name}: {error.message}"))
    return clipped(redact(str(error) if isinstance(error, MustPark) else f"{type(error).__name__}: {error}"))


async def _awaited(working: Awaitable[Any]) -> Any:
    return await working
