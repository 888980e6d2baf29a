"""A run on the node that owns it: replays the body, executes new steps, and compensates if the run fails."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Any, cast

import msgspec

from ...errors import (
    Cancelled,
    CoterieError,
    DeadlineExceeded,
    Diverged,
    InvalidArgument,
    Outcome,
    Parked,
    RemoteError,
    outcome_of,
)
from ...kernel import SelfRecording, StepRecord, read_all
from ...kernel.claims import Lost
from ...kernel.executions import Again, Done, Execution, Failed, RetryPolicy, is_outage
from ...kernel.executions.journal import PendingCommits
from ...kernel.outcomes import came_through_a_handle
from ...kernel.synchronous import in_thread, is_plain
from ...kernel.telemetry.logs import redact, unexpected
from ...ports.codec import UNENCODABLE
from ...ports.context import CURRENT, Call, Carrier, Isolated, Metadata, own_context
from ...ports.stepping import within
from ...ports.store import Commit
from .body import Continue, Ended
from .calls import (
    Arguments,
    Coro,
    Recorded,
    RecordedElsewhere,
    RunningStep,
    SleepCall,
    StepCall,
    UndoCall,
    WaitCall,
)
from .children import Child
from .definition import WorkflowDefinition
from .failures import report_failure
from .loop import Stuck
from .order import NumberedStep
from .ownership import OwnedRun
from .payloads import INLINE_BYTES
from .playback import Playback
from .player import Left, Player
from .records import CANCEL, FOREVER_S, UNDO, UNTIL, Cause, Detail, Head, Status, clipped, encode
from .runs import Runs
from .steps import encode_result
from .tracing import playing, stepping
from .waits import Waits
from .workflow import Workflow
from .workload import Workload

__all__ = ["Run"]

_log = logging.getLogger("coterie.workflows")

_UNDO = RetryPolicy(attempts=100, longest_s=60.0)
"""An undo is retried for most of an hour. Then the run is parked."""
_INTERRUPTED = Cause(Cancelled.code, "it was interrupted", "", Outcome.NOT_APPLIED)
_MANY_FAILURES = 5
"""A step that gets no answer this many times is worth a warning."""


class Run(OwnedRun, Player):
    """One run on the node that owns it. If `adopted`, another node may have worked on it before."""

    def __init__(
        self,
        runs: Runs,
        workload: Workload,
        workflow: WorkflowDefinition[..., Any],
        head: Head,
        version: int,
        *,
        adopted: bool,
    ) -> None:
        OwnedRun.__init__(self, runs, head, version, adopted=adopted)
        Player.__init__(self)
        self.task: asyncio.Task[None] = asyncio.create_task(
            self._work(), name=f"coterie-workflow {self.path}", context=own_context()
        )
        self._workflow = workflow
        self.over: asyncio.Event = asyncio.Event()
        """Set once this node has stopped working on the run."""
        self._runtime = runs.runtime
        self._workload = workload
        self._adopted = adopted
        self._busy = 0  # Steps in progress, not counting those that only wait for a child.
        self._uninterruptible = 0  # Steps in progress that are not `interruptible`.
        self._waits: Waits | None = None
        self._trace: Carrier | None = None
        self._playback: Playback | None = None
        self._reported: set[tuple[str, str]] = set()
        """The code and the message of each error of a step that this node has reported."""
        self._last_step_error: tuple[Cause, BaseException] | None = None
        """The body gets a copy of a step's error. If it lets that through, this original is reported."""

    @property
    def waits(self) -> Waits:
        """The run's waits. Many runs never need them."""
        self._waits = self._waits or Waits(run=self, player=self, workload=self._workload)
        return self._waits

    @property
    def past_pivot(self) -> bool:
        """Whether a pivot has succeeded."""
        return self._playback is not None and self._playback.past_pivot

    @property
    def finishes_a_step(self) -> bool:
        """Whether a step is in progress that a cancellation of the run must not interrupt."""
        is_live = self.head.cause is None and not (self.halted or self.task.cancelling())
        return is_live and self._uninterruptible > 0

    def carry_on_cancelled(self, head: Head, version: int) -> None:
        """Go on as the owner of `head`, which says that the run is cancelled, and tell the body of that."""
        self.claim.version = version
        self._wrote(head)
        self.add_cancel(self._record_cancel())

    def stop(self, *, idle_only: bool = False) -> None:
        """Stop working on the run: now, or only if no step is in progress."""
        if not (idle_only and (self._busy or self.deferred)):
            self.task.cancel()

    async def _work(self) -> None:
        """Work until the run ends, is suspended, is parked, or belongs to another node."""
        try:
            try:
                if self._adopted:
                    await self._recover()
                while await self._play_traced():
                    self._adopted = False
            except Left:
                await self.waits.suspend()
            except Lost:
                raise
            except (Exception, Stuck) as error:  # noqa: BLE001 - whatever it is, a person has to see it
                why, mismatch = _text(error), self._playback.mismatch if self._playback else ""
                await self.move(status=Status.PARKED, error=why, mismatch=mismatch, owner="", place="")
                cause = error.__cause__ if isinstance(error, Stuck) else error
                text = f"the run {self.path} is parked: {why}"
                await report_failure(self._runtime, self.head, 1, text, cause or Parked(text))
        except Lost:
            _log.info("the run %s was cancelled or has moved to another node", self.path)
        finally:  # The task's context would keep the run alive through its last step.
            CURRENT.set(Call(self._runtime.name, self._runtime.bindings))

    async def _recover(self) -> None:
        """Load what earlier owners recorded, and finish what they left half done."""
        if self.head.turn:
            previous = self.runs.keys.journal(self.path, self.head.turn - 1)
            entries = await self.answer(partial(read_all, self.runs.store, previous))
            await self.delete([entry.key for entry in entries])
        if self.runs.queries:
            await self.load_answers()
        for _, record in await self.history():
            await self._concluded(record)

    async def _play_traced(self) -> bool:
        with playing(self.head) as span:
            self._trace = span.carrier
            try:
                continued = await self._play()
            except Stuck:
                span.fail("Parked")
                raise
            if self.head.cause is not None:
                span.fail(self.head.cause.code)
            return continued

    async def _play(self) -> bool:
        """Run the body, and act on how it ends. Return whether it has called `continue_as_new`."""
        head, cause = self.head, self.head.cause
        if cause is not None and head.idle:
            await self._compensate(cause, [])
            return False
        playback = await self._replay(is_new=not self._adopted)
        body = playback.body
        with closing(body), self.runs.operations.begin("play", self._workflow.name) as operation:
            if playback.problem is None:
                must_cancel = cause is not None and body.ended is None and not body.is_cancelled
                await self.play(
                    playback, adopted=self._adopted, cancel=self._record_cancel() if must_cancel else None
                )
            if self.head.cause is None:
                if playback.problem is not None:
                    raise playback.problem
                operation.result = body.ended and body.ended.error
        if self.head.cause is not None:
            await self._go_back(self.head.cause, playback)
            return False
        ended = cast("Ended", body.ended)
        if isinstance(ended.value, Continue):
            await self._continue(ended.value)
            return True
        if ended.error is not None:
            cause = Cause.of(self.runs.errors.to_failure_with_traceback(ended.error))
            await self._compensate(cause, body.to_undo(), ended.error)
        else:
            await self.end(status=Status.DONE, **self._workflow.ending(head, ended.value))
        return False

    async def _replay(self, *, is_new: bool) -> Playback:
        """Return a new body that has got the records of the run."""
        head, errors = self.head, self.runs.errors
        arguments = await self.answer(partial(self.payloads.read, head.arguments))
        records = {} if is_new else dict(await self.history())
        make_body = partial(
            self._workflow.body, head, arguments, node=self._runtime.name, answers=self.answers, errors=errors
        )
        self._playback = Playback(make_body, errors, head, records)
        return self._playback

    async def _record_cancel(self) -> StepRecord:
        """Record at which point the body is told of the cancellation, so that each replay agrees."""
        number = self.order.number(CANCEL)
        detail = Detail(self.runs.clock.time(), number=number, interrupted=self.head.was_parked)
        record = StepRecord(CANCEL, b"", encode(detail))
        await self.write(self.journal.prefix + CANCEL, record)
        return record

    async def _go_back(self, cause: Cause, playback: Playback) -> None:
        """End a run that was cancelled, or has failed before. If its body is stuck, undo what matches."""
        if (stuck := playback.problem) is not None:
            playback = await self._replay(is_new=False)  # Steps may have ended since the body got stuck.
            playback.body.close()
            for call in playback.begun():
                if await self.interrupted(call, unsure=not call.is_transaction):
                    playback.note_effect(call)
        if playback.stranded:
            for step in playback.body.to_undo():
                await self._do(step, undoes=True)
            raise Stuck(
                f"all is undone except for {'; '.join(playback.stranded)}. Restore the code and resume the "
                f"run, or undo the rest by hand and terminate it. The reason: {playback.divergence}"
            )
        if stuck is not None:
            told = f"Its body was stuck, so steps in a `finally` may not have run: {_text(stuck)}"
            _log.warning("the run %s is being undone. %s", self.path, told)
            if cause.code == Cancelled.code:
                cause = msgspec.structs.replace(cause, message=f"{cause.message}. {told}")
        await self._compensate(cause, playback.body.to_undo())

    async def _compensate(
        self, cause: Cause, steps: list[StepCall], error: BaseException | None = None
    ) -> None:
        """Undo steps, and end the run. `error` is the exception behind `cause`, if it was raised here."""
        if self.head.pivot:
            raise Stuck(
                f"the run failed after its pivot {self.head.pivot!r}, so nothing is undone: "
                f"{cause}. Handle the error in the body and resume the run, "
                "or terminate it"
            )
        if self.head.cause is None and steps:
            await self.move(cause=cause)  # From now on the run only goes back, even under new code.
        for step in steps:
            await self._do(step, undoes=True)
        status = Status.CANCELLED if cause.code == Cancelled.code else Status.FAILED
        if status is Status.FAILED and (cause.code, cause.message) not in self._reported:
            last, original = self._last_step_error or (None, None)
            if last is not None and (last.code, last.message) == (cause.code, cause.message):
                error = original
            await self._report(
                f"the {self._workflow.kind} {self.path}", error or self.runs.error_of(cause), 1
            )
        await self.end(status=status, cause=cause)

    async def _report(self, subject: str, error: BaseException, attempt: int) -> None:
        """Report a final error. One that the app declares is an expected outcome, and only noted."""
        text = f"{subject} failed: {_text(error)}"
        if self.is_declared(error):
            _log.info("%s", text)
        else:
            await report_failure(self._runtime, self.head, attempt, text, error)

    async def _continue(self, call: Continue) -> None:
        workflow: Workflow[..., Any] = call.workflow
        if workflow.base != self._workflow.base or self.runs.workflows.get(workflow.name) is not workflow:
            raise Stuck(
                f"the run cannot continue as {workflow.name!r}, which is not a version of "
                f"{self._workflow.base!r} in this program. Start that workflow in a step instead"
            )
        self._workflow = workflow
        await self.next_turn(
            workflow=workflow.name,
            patches=workflow.patches,
            # Each turn has its own trace, or that of an endless loop would never end.
            context=Metadata(self.head.context).with_trace(None).context,
            arguments=await self.answer(partial(self.payloads.keep, call.arguments)),
        )

    async def _concluded(self, record: StepRecord) -> StepRecord:
        """Return a record once the resource that the step's transaction has enlisted has committed too."""
        # A later version of the program may no longer have such a resource.
        if record.pending and (commits := self._runtime.bindings.get(PendingCommits)) is not None:
            try:
                await self.answer(partial(commits.conclude, record.pending))
            except CoterieError as error:
                raise Stuck(str(error)) from error
        return record

    async def interrupted(self, call: StepCall, *, unsure: bool) -> bool:
        """Return whether a step that will not finish may have left an effect; for most, that is `unsure`.

        A child is cancelled, and this waits for its end. It has left nothing if it has undone all its steps.
        """
        if isinstance(call.function, RecordedElsewhere):
            return await self._settled_elsewhere(call, _INTERRUPTED)
        if not isinstance(call.function, Workflow):
            return unsure
        CURRENT.set(Call(self._runtime.name, self._runtime.bindings))
        return await Child(self, self.waits, call, self.key_of(call)).cancel()

    async def prepare(self, calls: list[Recorded]) -> None:
        """Store the record of the last step, in one commit with the start of the next; and begin a pivot.

        A pivot changes the head, which would fail the commits of calls that begin at the same time.
        """
        if self.deferred is not None:
            await self.write_deferred(self._start_of(calls[0]) if calls and not self.is_leaving else None)
        for call in calls:
            if isinstance(call, StepCall) and call.pivot and not (self.head.pivot or self.head.cause):
                await self.move(pivot=call.name)

    def deadline(self, call: SleepCall) -> Coro[float]:
        """Implement `Player.deadline`."""
        return self.waits.deadline(call, call.seconds)

    def _start_of(self, call: Recorded) -> tuple[str, StepRecord] | None:
        """Return the record that must be stored before a step begins, with its key, if one is missing.

        Without it, a replay that no longer calls the step would never learn of what the step has left
        behind: an outside effect, a child, or a row in another database.
        """
        if not isinstance(call, StepCall) or call.is_transaction or call.is_of_a_task:
            return None
        if (key := self.key_of(call) + UNTIL) in self.journal.keys:
            return None
        now = self.runs.clock.time()
        detail = Detail(now, call.digests[-1], until=now + FOREVER_S, needs_undo=call.undo is not None)
        return key, StepRecord(call.name, b"", encode(detail))

    def act(self, call: Recorded, *, unsure: bool) -> Coro[StepRecord]:
        """Execute a step or its undo, sleep, or wait for a signal; return the record."""
        if isinstance(call, StepCall):
            return self._do(call, unsure=unsure)
        return self._do(call.step, undoes=True) if isinstance(call, UndoCall) else self._wait(call)

    async def interrupt(self, call: Recorded, *, unsure: bool) -> StepRecord:
        """Record that a step was interrupted, unless it has committed another record after all."""
        assert isinstance(call, StepCall)  # noqa: S101 - timers and waits are withdrawn instead
        if unsure and not call.is_transaction:  # None of its commits may land after its undo.
            await self._runtime.supervisor.fence(Execution(self.journal, f"{self.key_of(call)}/"))
        cause = msgspec.structs.replace(
            _INTERRUPTED, outcome=Outcome.UNKNOWN if unsure else Outcome.NOT_APPLIED
        )
        return await self._fail(call, cause, 1, self.runs.clock.time(), interrupted=True)

    async def _wait(self, call: SleepCall | WaitCall) -> StepRecord:
        if self.answers:
            await self.store_answers()
        return await (self.waits.sleep(call) if isinstance(call, SleepCall) else self.waits.signal(call))

    # One step.

    @property
    def is_leaving(self) -> bool:
        """Implement `RunOfStep.is_leaving`."""
        return self._workload.leaving

    async def _do(self, call: StepCall, *, undoes: bool = False, unsure: bool = False) -> StepRecord:
        """Execute a step or its undo until it succeeds or runs out of attempts; return its record."""
        if self.answers:
            await self.store_answers()
        key = self.key_of(call) + (UNDO if undoes else "")
        began, after, function = self.runs.clock.time(), None, call.undo if undoes else call.function
        while True:
            if (after or undoes) and (found := (await self.read()).get(key)) is not None:
                return await self._concluded(found[0])
            if self.is_leaving:
                raise Left
            if not undoes and (start := self._start_of(call)) is not None:
                await self.write(*start)
            execution = Execution(
                self.journal,
                f"{key}/",
                new=after is None and not (unsure or undoes),
                repeatable=call.repeatable or isinstance(function, Workflow | RecordedElsewhere),
            )
            verdict = await self._supervised(call, execution, began, after, undoes=undoes, unsure=unsure)
            if isinstance(verdict, Done):
                return verdict.value
            if isinstance(error := verdict.error, Lost | Left | Stuck):
                raise error
            unsure = unsure or _may_have_acted(execution, error)
            self.journal.forget()  # The step may have been recorded, and only the answer was lost.
            if isinstance(verdict, Again):
                await self._back_off(call, after := verdict)
            elif record := await self._give_up(call, verdict, began, undoes=undoes, unsure=unsure):
                return record
            else:
                after = Again(0.0, verdict.tries)

    async def _supervised(
        self,
        call: StepCall,
        execution: Execution,
        began: float,
        after: Again | None,
        *,
        undoes: bool,
        unsure: bool,
    ) -> Done[StepRecord] | Again | Failed:
        """Make one attempt, and record its result."""
        function, supervisor = call.undo if undoes else call.function, self._runtime.supervisor
        policy = RetryPolicy() if call.retry is None else call.retry.applied_to(RetryPolicy())
        policy = _UNDO if undoes else policy
        busy = not isinstance(function, Workflow)
        deaths = int(busy and (unsure or undoes) and self._adopted and self.head.takeovers > 0)
        is_final, until = partial(self._is_final, function), None
        async with supervisor.admit(execution, policy, after=after, deaths=deaths) as verdict:
            if verdict is not None:
                return verdict
            if call.timeout_s is not None and busy and not undoes:  # A child has a deadline of its own.
                until = asyncio.get_running_loop().time() + call.timeout_s
            is_uninterruptible = undoes or not call.interruptible
            self._busy += busy
            self._uninterruptible += is_uninterruptible
            try:
                return Done(await self._attempt(call, execution, began, until, undoes=undoes))
            except BaseException as error:  # noqa: BLE001 - even `sys.exit()`, which would kill node after node
                failure = error
            finally:
                self._busy -= busy
                self._uninterruptible -= is_uninterruptible
            return await supervisor.judge(
                execution, failure, policy, after=after, deadline=until, is_final=is_final
            )

    async def _back_off(self, call: StepCall, verdict: Again) -> None:
        if (error := verdict.error) is not None:
            level = logging.INFO if 0 < verdict.tries.outages < _MANY_FAILURES else logging.WARNING
            text = "%s of %s failed and will be retried: %s"
            _log.log(level, text, call.name, self.path, _text(error), exc_info=unexpected(error))
        await self._workload.rest(self.head, self.waits.pause(verdict.pause_s))
        await self.check_owned()  # Otherwise the retry could follow another node's undo.

    async def _give_up(
        self, call: StepCall, verdict: Failed, began: float, *, undoes: bool, unsure: bool
    ) -> StepRecord | None:
        """Record a step's last error for the body, or raise `Stuck` if it needs a person.

        Returns None if it has committed in another database after all. One more attempt gets its result.
        """
        failure = verdict.error
        if isinstance(failure, Diverged):
            raise Stuck(
                f"the step {call.name!r} cannot go on: {_text(failure)}. If no change of the code can make "
                "it match, `coterie workflows restart` lets it begin anew"
            ) from failure
        if verdict.tries.deaths:
            raise Stuck(f"the step {call.name!r} cannot go on: {_text(failure)}") from failure
        if isinstance(failure, Parked):
            raise Stuck(f"{failure.message}. Resume that run, and then this one") from None
        if undoes:
            raise Stuck(f"the step {call.name!r} could not be undone: {_text(failure)}") from failure
        cause = self._cause(call, failure, unsure=unsure)
        if await self._settled_elsewhere(call, cause):
            return None
        # The body of a workflow may expect a declared or built-in error. If it does not, the run reports it.
        if call.is_of_a_task or (unexpected(failure) is not None and not self.is_declared(failure)):
            self._reported.add((cause.code, cause.message))
            subject = f"the task {self.path}" if call.is_of_a_task else f"{call.name} of {self.path}"
            await self._report(subject, failure, max(verdict.tries.failures, 1))
        self._last_step_error = cause, failure
        return await self._fail(call, cause, verdict.tries.failures, began)

    async def _settled_elsewhere(self, call: StepCall, cause: Cause) -> bool:
        """Return whether a step has committed in another database. If it has not, it never will."""
        if not isinstance(function := call.function, RecordedElsewhere):
            return False
        await self.check_owned()
        return await self.answer(partial(function.settle, RunningStep(self.key_of(call), self), cause))

    async def _attempt(
        self, call: StepCall, execution: Execution, began: float, until: float | None, *, undoes: bool
    ) -> StepRecord:
        function, name = (
            (call.undo, f"undo {call.name}") if undoes and call.undo else (call.function, call.name)
        )
        key, number = execution.pages.prefix[:-1], execution.pages.tries.failures + 1
        detail, own = partial(self._detail, call, number, began), None
        if isinstance(cast("object", function), SelfRecording):
            own = NumberedStep(self.journal, key, name, detail, self.order)
        running = RunningStep(key, self, number)
        span, context = stepping(self._trace, name, number), self.head.context
        metadata = Metadata(context).with_trace(span.carrier) if span.carrier or context else None
        CURRENT.set(
            Call(
                self._runtime.name,
                self._runtime.bindings,
                until,
                metadata,
                execution=own or execution,
                work=running,
            )
        )

        def work() -> Coro[Any]:
            given = (call.undo_arguments if undoes else call.arguments).isolated()
            if isinstance(function, Workflow):
                child = Child(self, self.waits, call, key)
                return child.run(function, given, None if undoes else call.timeout_s)
            working = _isolated(_called(function, given, running))
            return working if until is None else within(working, until, partial(_late, call))

        with span, self.runs.operations.begin("undo" if undoes else "step", call.name, function):
            result, encoded = await execution.run(work, partial(self._is_answer, function)), b""
        if not undoes:
            try:
                encoded = encode_result(call.result, result)
            except (*UNENCODABLE, InvalidArgument) as error:
                raise Stuck(f"the result of the step {call.name!r} cannot be stored: {error}") from error
        record = StepRecord(name, encoded, detail() if own is None else own.detail)
        if own is not None:
            self.journal.add(key, record)
        elif self.is_alone and self.head.cause is None and len(encoded) <= INLINE_BYTES:
            self.defer(key, record)
        else:
            await self.write(key, record)
        return record

    async def _fail(
        self, call: StepCall, cause: Cause, attempts: int, began: float, *, interrupted: bool = False
    ) -> StepRecord:
        """Record that a step has failed, unless an unanswered commit has recorded it after all."""
        await self.check_owned()  # Only the owner may cancel a child.
        acted = await self.interrupted(call, unsure=cause.outcome is Outcome.UNKNOWN)
        cause = msgspec.structs.replace(cause, outcome=Outcome.UNKNOWN if acted else Outcome.NOT_APPLIED)
        detail = self._detail(call, attempts, began, cause, interrupted=interrupted)
        return await self._record_unless_done(call, StepRecord(call.name, b"", detail))

    async def _record_unless_done(self, call: StepCall, record: StepRecord) -> StepRecord:
        """Write the record of a call that has not ended well, or return the one that it has already."""
        key = self.key_of(call)
        commit = Commit((await self.put(key, record),), (), self.journal.conditions(key).checks)
        if call.pivot and not self.past_pivot:  # There is a way back again.
            written = await self.replace(msgspec.structs.replace(self.head, pivot=""), commit)
        else:
            written = await self.claim.insist(commit) is not None
        if written:
            self.journal.add(key, record)
            return record
        self.journal.forget()
        found = (await self.read()).get(key)
        await self.check_owned()
        if found is None:
            raise Lost
        return await self._concluded(found[0])

    def _cause(self, call: StepCall, failure: BaseException, *, unsure: bool) -> Cause:
        """Return a step's final error as it is recorded; raise `Stuck` if a pivot forbids going back."""
        is_atomic = call.is_transaction or isinstance(call.function, RecordedElsewhere)
        # A handle's error only speaks for that operation, and not for what the function has done before.
        after_effect = came_through_a_handle(failure) and not is_atomic
        unsure = (unsure and not is_atomic) or (after_effect and not self.is_declared(failure))
        pivot_did_nothing = call.pivot and not self.past_pivot and not unsure
        if self.head.pivot and not pivot_did_nothing and not self.is_declared(failure):
            raise Stuck(
                f"the step {call.name!r} failed, and after the pivot {self.head.pivot!r} there is no "
                f"way back: {_text(failure)}. Fix the cause, and resume the run to retry the step"
            ) from failure
        cause = msgspec.structs.replace(
            Cause.of(self.runs.errors.to_failure_with_traceback(failure)), after_effect=after_effect
        )
        return msgspec.structs.replace(cause, outcome=Outcome.UNKNOWN) if unsure else cause

    def _detail(
        self,
        call: StepCall,
        attempts: int,
        began: float,
        cause: Cause | None = None,
        *,
        interrupted: bool = False,
    ) -> bytes:
        """Return the detail of a record that is about to be committed. Later records wait for it."""
        now = self.runs.clock.time()
        detail = Detail(
            now,
            call.digests[-1],
            cause=cause,
            attempts=attempts,
            took_s=max(now - began, 0.0),
            number=self.order.number(call.position),
            needs_undo=call.undo is not None and call.may_have_acted(cause),
            interrupted=interrupted,
        )
        return encode(detail)

    def is_declared(self, error: BaseException) -> bool:
        """Return whether the app declares the type of `error`."""
        return self.runs.errors.find(error) is not None

    def _is_answer(self, function: object, error: BaseException) -> bool:
        return self._is_final(function, error) and not isinstance(error, Lost | Left | Parked)

    def _is_final(self, function: object, error: BaseException) -> bool:
        """Return whether another attempt would end in the same way, as after any end of a child."""
        if (
            isinstance(error, Lost | Left | Stuck)
            or isinstance(function, Workflow)
            or self.is_declared(error)
        ):
            return True
        if isinstance(error, RemoteError):
            return False
        return isinstance(error, CoterieError) and not is_outage(error) and not isinstance(error, Diverged)


def _called(function: Callable[..., Any], given: Arguments, step: RunningStep) -> Coro[Any]:
    """Return what makes one attempt at a step."""
    if isinstance(function, RecordedElsewhere):
        return function.attempt(step, given)
    if is_plain(function):
        return in_thread(function, *given.positional, **given.keywords)
    working = function(*given.positional, **given.keywords)
    return working if asyncio.iscoroutine(working) else _awaited(working)


async def _isolated(attempt: Coro[Any]) -> Any:
    """Await an attempt in a context of its own, so that no retry or later step sees what it sets."""
    return await Isolated(attempt)


async def _awaited(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


def _may_have_acted(execution: Execution, error: BaseException | None) -> bool:
    """Return whether a failed attempt may have had an effect, as far as it says itself."""
    if error is None or execution.may_have_acted:
        return True
    return outcome_of(error) is Outcome.UNKNOWN


def _text(error: BaseException) -> str:
    if isinstance(error, RemoteError) and error.type_name:
        return clipped(redact(f"{error.type_name}: {error.message}"))
    return clipped(redact(str(error) if isinstance(error, Stuck) else f"{type(error).__name__}: {error}"))


def _late(call: StepCall) -> DeadlineExceeded:
    return DeadlineExceeded(f"the step {call.name!r} took longer than {call.timeout_s:g} s")
