"""A run of a workflow: replays the body, executes its new calls, and undoes its steps if it fails."""

from __future__ import annotations

import logging
from collections.abc import Awaitable
from contextlib import closing
from functools import partial
from typing import Any, TypeVar, cast

from msgspec.structs import replace

from ..effects import StepRecord
from ..errors import Cancelled, Outcome
from ..ports.context import Metadata
from ..replay.body import Continue, Ended
from ..replay.commands import Coro, Recorded, SleepCall, StepCall, UndoCall, WaitCall
from ..replay.event_loop import MustPark
from ..replay.replayer import Playback
from ..runs.state import (
    CANCEL,
    FOREVER_S,
    START_SUFFIX,
    Cause,
    RunHead,
    Status,
    StepDetail,
    encode,
    ordered_records,
)
from ..tasks.workflow import Workflow
from .body_driver import Player
from .step_executor import INTERRUPTED, Run, format_error
from .waits import Waits

__all__ = ["WorkflowRun"]

_log = logging.getLogger("coterie.workflows")
T = TypeVar("T")


class WorkflowRun(Run, Player):
    """A run of a workflow, or of a chunk of a batch."""

    _waits: Waits | None = None
    _playback: Playback | None = None
    _last_step_error: tuple[Cause, BaseException] | None = None
    """The latest step error with its original exception.

    The body gets only a copy of a step's error. If the body does not catch it, the original is reported.
    """

    @property
    def waits(self) -> Waits:
        """The run's waits, created lazily because many runs never wait."""
        self._waits = self._waits or Waits(run=self, player=self)
        return self._waits

    @property
    def is_branching(self) -> bool:  # type: ignore[override] # nothing sets it
        return bool(self.tasks)

    @property
    def past_pivot(self) -> bool:
        return self._playback is not None and self._playback.past_pivot

    @property
    def mismatch(self) -> str:
        return "" if self._playback is None else self._playback.mismatch

    def number(self, position: str) -> int:
        return self.order.number(position)

    def has_number(self, position: str) -> bool:
        return position in self.order

    def drop_number(self, position: str) -> None:
        self.order.drop(position)

    def note_step_error(self, cause: Cause, error: BaseException) -> None:
        self._last_step_error = cause, error

    async def suspend(self) -> None:
        await self.waits.suspend()
        await self.save()

    async def wait_for_child(self, position: str, waiting: Awaitable[T]) -> T:
        return await self.waits.child(position, waiting)

    def continue_after_cancel(self, head: RunHead, version: int) -> bool:
        # A pivot that is not stored yet has lost to the cancellation, and must not commit.
        if not self._uninterruptible or self.halted or self.head.cause or self.head is not self.stored:
            return False
        self.adopt(head, version)
        self.add_cancel(self._record_cancel())
        return True

    async def play(self) -> bool:
        """Run the body, and act on how it ends. Return whether it has called `continue_as_new`."""
        head, cause = self.head, self.head.cause
        self.reset()
        if cause is not None and head.not_started:
            await self._compensate(cause, [])
            return False
        playback = await self._replay()
        body = playback.body
        with closing(body), self.runs.operations.begin("play", self.workflow.name) as operation:
            if playback.problem is None:
                must_cancel = cause is not None and body.ended is None and not body.is_cancelled
                await self.drive(
                    playback, adopted=self.adopted, cancel=self._record_cancel() if must_cancel else None
                )
            if self.head.cause is None:
                if playback.problem is not None:
                    raise playback.problem
                operation.result = body.ended and body.ended.error
        if self.head.cause is not None:
            await self._roll_back(self.head.cause, playback)
            return False
        ended = cast("Ended", body.ended)
        if isinstance(ended.value, Continue):
            await self._continue(ended.value)
            return True
        if ended.error is not None:
            cause = Cause.of(self.runs.errors.to_failure_with_traceback(ended.error))
            await self._compensate(cause, body.to_undo(), ended.error)
        else:
            await self.end(
                status=Status.DONE, journal=self.history(), **self.workflow.ending(head, ended.value)
            )
        return False

    async def _replay(self) -> Playback:
        """Create a new body, and replay the run's records into it."""
        head, errors = self.head, self.runs.errors
        arguments = await self.arguments()
        make_body = partial(
            self.workflow.body,
            head,
            arguments,
            node=self.runs.runtime.name,
            answers=self.answers,
            errors=errors,
        )
        self._playback = Playback(
            make_body, errors, head, dict(ordered_records(self.records)) if self.records else {}
        )
        return self._playback

    async def _record_cancel(self) -> StepRecord:
        """Record the point at which the body receives the cancellation, so that every replay agrees."""
        number = self.order.number(CANCEL)
        detail = StepDetail(self.runs.clock.time(), number=number, interrupted=self.head.was_parked)
        self.add(CANCEL, record := StepRecord(CANCEL, b"", encode(detail)))
        await self.save()
        return record

    async def _roll_back(self, cause: Cause, playback: Playback) -> None:
        """Undo and end a run that was cancelled, or that failed under an earlier owner.

        If the body is stuck, the steps that still match their records are undone.
        """
        if (stuck := playback.problem) is not None:
            playback = await self._replay()  # Steps may have ended since the body got stuck.
            playback.body.close()
            for call in playback.begun():
                if await self.settle(call, replace(INTERRUPTED, outcome=Outcome.UNKNOWN)):
                    playback.note_effect(call)
        if playback.stranded:
            for step in playback.body.to_undo():
                await self.execute(step, undoes=True)
            raise MustPark(
                f"all is undone except for {'; '.join(playback.stranded)}. Restore the code and resume the "
                f"run, or undo the rest by hand and terminate it. The reason: {playback.divergence}"
            )
        if stuck is not None:
            told = f"Its body was stuck, so steps in a `finally` may not have run: {format_error(stuck)}"
            _log.warning("the run %s is being undone. %s", self.path, told)
            if cause.code == Cancelled.code:
                cause = replace(cause, message=f"{cause.message}. {told}")
        await self._compensate(cause, playback.body.to_undo())

    async def _compensate(
        self, cause: Cause, steps: list[StepCall], error: BaseException | None = None
    ) -> None:
        """Undo `steps` and end the run. `error` is the exception behind `cause`, if it was raised here."""
        if self.head.pivot:
            raise MustPark(
                f"the run failed after its pivot {self.head.pivot!r}, so nothing is undone: "
                f"{cause}. Handle the error in the body and resume the run, "
                "or terminate it"
            )
        if self.head.cause is None and steps:
            await self.update_head(
                cause=cause
            )  # From now on the run can only be undone, even under new code.
        for step in steps:
            await self.execute(step, undoes=True)
        last, original = self._last_step_error or (None, None)
        if last is not None and (last.code, last.message) == (cause.code, cause.message):
            error = original
        await self.fail(cause, error, journal=self.history())

    async def _continue(self, call: Continue) -> None:
        workflow: Workflow[..., Any] = call.workflow
        if workflow.base != self.workflow.base or self.runs.workflows.get(workflow.name) is not workflow:
            raise MustPark(
                f"the run cannot continue as {workflow.name!r}, which is not a version of "
                f"{self.workflow.base!r} in this program. Start that workflow in a step instead"
            )
        self.workflow = workflow
        await self.next_turn(
            workflow=workflow.name,
            patches=workflow.patches,
            # Each turn gets its own trace. Otherwise the trace of an endless loop would never end.
            context=Metadata(self.head.context).with_trace(None).context,
            arguments=call.arguments,
        )

    # Hooks for `Player`.

    async def prepare(self, calls: list[Recorded], to_interrupt: set[str]) -> None:
        """Add the start records that must be stored before steps begin, and mark a pivot in the head.

        Without a start record, a replay that no longer calls a step would never learn what the step has left
        behind: an external effect, a child run, or a row in another database.
        """
        for call in calls:
            if not isinstance(call, StepCall) or call.position in to_interrupt or self.workload.leaving:
                continue
            if call.pivot and not (self.head.pivot or self.head.cause):
                self.head = replace(self.head, pivot=call.name)
            if not (call.is_of_a_task or call.is_transaction or call.position + START_SUFFIX in self.records):
                now, needs_undo = self.runs.clock.time(), call.undo is not None
                detail = StepDetail(now, call.digests[-1], until=now + FOREVER_S, needs_undo=needs_undo)
                self.add(call.position + START_SUFFIX, StepRecord(call.name, b"", encode(detail)))
        # Save before the calls begin, because changing the head later would make their commits fail.
        if not self.is_alone:
            await self.save()

    def deadline(self, call: SleepCall) -> Coro[float]:
        return self.waits.deadline(call, call.seconds)

    def act(self, call: Recorded, *, unsure: bool) -> Coro[StepRecord]:
        """Execute a step or its undo, sleep, or wait for a signal; return the record."""
        if isinstance(call, StepCall):
            return self.execute(call, unsure=unsure)
        return self.execute(call.step, undoes=True) if isinstance(call, UndoCall) else self._wait(call)

    async def _wait(self, call: SleepCall | WaitCall) -> StepRecord:
        if self.answers:
            await self.store_answers()
        return await (self.waits.sleep(call) if isinstance(call, SleepCall) else self.waits.signal(call))
