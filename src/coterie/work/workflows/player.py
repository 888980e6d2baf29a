"""`Player`: replays the body of a workflow from its journal, and checks that the two match."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any, NoReturn

from ...calls.services import ErrorRegistry
from ...errors import InvalidArgument, Outcome
from ...kernel import StepRecord
from ...ports.codec import Codec
from .body import PlayedBody, Returned, Stuck
from .payloads import Seals
from .records import UNDO, Head, number_of, read_detail
from .steps import ContinueCall, Coro, GatherCall, SleepCall, StepCall, WaitCall

__all__ = [
    "Continued",
    "JournalOver",
    "Left",
    "Lost",
    "Player",
]


_enter_task = asyncio.tasks._enter_task  # noqa: SLF001 - documented in "Extending asyncio"
_leave_task = asyncio.tasks._leave_task  # noqa: SLF001


class Lost(Exception):
    """Another node has the run, or somebody has cancelled it."""


class Left(Exception):
    """The run continues later, or on another node."""


class JournalOver(Exception):
    """The journal ends here, and nothing new is to be done."""


class Continued(Exception):
    """The body has called `continue_as_new`."""

    def __init__(self, call: ContinueCall) -> None:
        super().__init__()
        self.call: ContinueCall = call


class Player:
    """Feeds a body the recorded results of its calls. A subclass executes the calls without a record.

    If `undoing`, the replay only serves to find the steps to undo, and stops where the journal ends.
    """

    def __init__(
        self, node: str, errors: ErrorRegistry, head: Head, seals: Seals, *, undoing: bool = False
    ) -> None:
        self.head: Head = head
        self.done: list[StepCall] = []
        """The steps to undo so far."""
        self.past_pivot: bool = False
        """Whether a pivot has succeeded."""
        self.gathers: int = 0
        """How many calls of `gather` are in progress."""
        self.branches: int = 1
        """How many branches of the body are running side by side."""
        self.halted: bool = False
        """Whether a branch has found that the run cannot continue here."""
        self._node = node
        self._errors = errors
        self._seals = seals
        self._undoing = undoing
        self._unplayed: dict[str, StepRecord] = {}

    def load(self, records: Iterable[tuple[str, StepRecord]]) -> None:
        """Set the records to replay, with their positions."""
        self._unplayed = {position: record for position, record in records if not position.endswith(UNDO)}

    def act(
        self, call: StepCall | SleepCall | WaitCall, record: StepRecord | None, *, unsure: bool
    ) -> Coro[StepRecord]:
        """Execute a call and return its record. A sleep that already has a record may not be over yet."""
        raise NotImplementedError

    async def interrupted(self, call: StepCall) -> None:
        """Clean up after a step that may have started, and will not finish."""

    def to_undo(self) -> list[StepCall]:
        """Return the steps to undo, the last one first."""
        return sorted(self.done, key=lambda call: call.position, reverse=True)

    def check_replayed(self) -> None:
        """Raise `Stuck` if the body has skipped a recorded step: nothing could ever undo that step."""
        if self._unplayed:
            position = min(self._unplayed)
            name = self._unplayed[position].name
            raise self._diverged(
                f"step {number_of(position)}, {name!r}, is recorded, but the body skips it now"
            )

    def _diverged(self, how: str) -> Stuck:
        return Stuck(
            f"{how}. If the code of {self.head.title} has changed, restore it and declare the new code with "
            f"version={self.head.version + 1}. Otherwise move clocks, random numbers and reads into steps"
        )

    async def drive(self, body: PlayedBody) -> Any:
        """Do what the body awaits until it returns; return its result, or raise what leaves it."""
        value: Any = None
        error: Exception | None = None
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        assert task is not None  # noqa: S101 - a coroutine runs in a task
        while True:
            _leave_task(loop, task)  # So that asyncio.timeout() in a body fails, and does not cancel the run.
            try:
                call = body.resume(value, error)
            except Stuck:
                if not self._undoing:
                    raise
                raise JournalOver from None
            finally:
                _enter_task(loop, task)
            if not isinstance(call, StepCall):
                if isinstance(call, Returned):
                    return call.value
                if isinstance(call, ContinueCall):
                    raise JournalOver if self._undoing else Continued(call)
                if isinstance(call, GatherCall):
                    value, error = await self._gather(call, body)
                    continue
            record = self._unplayed.pop(call.position, None)
            if record is not None:
                self._check_same(call, record)
                if isinstance(call, SleepCall):
                    await self.act(call, record, unsure=body.unsure)
            elif self._undoing:
                await self.stop_at(call)
            else:
                record = await self.act(call, None, unsure=body.unsure)
                body.unsure = False
            value, error = self._result(call, record)

    async def stop_at(self, call: StepCall | SleepCall | WaitCall) -> NoReturn:
        """End the replay at a call without a record. A step that may have had an effect must be undone."""
        if isinstance(call, StepCall) and not self.head.idle:
            await self.interrupted(call)
            if call.undo and not call.is_transaction:
                self.done.append(call)
        raise JournalOver

    def _result(
        self, call: StepCall | SleepCall | WaitCall, record: StepRecord
    ) -> tuple[Any, Exception | None]:
        """Return what the body gets from a call, given its record: always the same, whenever it runs."""
        detail = read_detail(record.detail)
        call.body.now = detail.at
        if not isinstance(call, StepCall):
            if isinstance(call, SleepCall):
                call.body.now += call.seconds
                return None, None
            return (_decoded(call, call.signal.codec, record) if record.result else None), None
        cause = detail.cause
        happened = cause is None or (cause.outcome is Outcome.UNKNOWN and not call.is_transaction)
        if call.undo is not None and happened and not detail.copied:
            self.done.append(call)
        if cause is not None:
            return None, self._errors.from_failure(cause.failure)
        if call.pivot and not detail.copied:
            self.past_pivot = True
        return _decoded(call, call.result, record), None

    async def _gather(self, call: GatherCall, parent: PlayedBody) -> tuple[Any, Exception | None]:
        """Run branches side by side and wait for all of them; return their results, or the first error."""
        bodies = [
            PlayedBody(self._node, coroutine, call.body.branch(call.position, index), unsure=parent.unsure)
            for index, coroutine in enumerate(call.branches)
        ]
        extra = max(0, len(bodies) - 1)  # The branch that ends last hands back to the parent.

        async def branch(body: PlayedBody) -> Any:
            nonlocal extra
            try:
                return await self._branch(body)
            except (Lost, Stuck):
                self.halted = True
                raise
            finally:
                if extra:
                    extra -= 1
                    self.branches -= 1

        self.branches += extra
        self.gathers += 1
        results = await asyncio.gather(*map(branch, bodies), return_exceptions=True)
        self.gathers -= 1
        for kind in (asyncio.CancelledError, Lost, Stuck, Left, JournalOver):
            for result in results:
                if isinstance(result, kind):
                    raise result
        # If the whole gather was only replayed, an earlier owner may have started the step after it.
        parent.unsure = parent.unsure and all(body.unsure for body in bodies)
        call.body.now = max((body.calls.now for body in bodies), default=call.body.now)
        failed = next((result for result in results if isinstance(result, Exception)), None)
        return call.result(results), failed

    async def _branch(self, body: PlayedBody) -> Any:
        try:
            return await self.drive(body)
        except (Lost, Left, JournalOver, Stuck):
            raise
        except Exception as error:  # noqa: BLE001 - the program's own code runs here
            try:
                answer = self.answer_of(body, error)
            except Stuck:
                if not self._undoing:
                    raise
                raise JournalOver from None
            raise answer from None
        finally:
            body.close()

    def is_declared(self, error: BaseException) -> bool:
        """Return whether the app declares the type of `error`."""
        return self._errors.find(error) is not None

    def answer_of(self, body: PlayedBody, error: Exception) -> Exception:
        """Return an error that has left a body; raise `Stuck` if it is a mistake in the program."""
        if body.is_failure_of_step(error) or self.is_declared(error):
            return error
        raise Stuck(
            f"the body raised {type(error).__name__}: {error}. To end the run, an error must come "
            "from a step, or be declared with @app.error"
        ) from error

    def _check_same(self, call: StepCall | SleepCall | WaitCall, record: StepRecord) -> None:
        """Raise `Stuck` if the record at a call's position belongs to a different call."""
        if record.name != call.name:
            then = f"was {record.name!r}"
        elif isinstance(call, StepCall) and not self._seals.is_mark(
            read_detail(record.detail).arguments, call.digest
        ):
            then = "had other arguments"
        else:
            return
        raise self._diverged(f"step {number_of(call.position)} is {call.name!r} now, but {then} when it ran")


def _decoded(call: StepCall | WaitCall, codec: Codec[Any], record: StepRecord) -> Any:
    try:
        return codec.decode(record.result)
    except InvalidArgument as error:
        raise Stuck(
            f"the result of step {number_of(call.position)}, {call.name!r}, no longer fits its type: {error}"
        ) from error
