"""Executes a body's calls that have no record yet, and delivers their records in the order of `Order`."""

from __future__ import annotations

import asyncio
import heapq
import itertools
from functools import partial
from typing import cast

from ..cluster.claims import Lost
from ..concurrency.background import cancel_and_wait
from ..effects import StepRecord
from ..replay.body import Body
from ..replay.commands import Coro, Recorded, SleepCall, StepCall
from ..replay.ordering import Order
from ..replay.replayer import Playback
from ..runs.state import CANCEL, read_detail

__all__ = ["Player", "RunSuspended"]


class RunSuspended(Exception):
    """Raised to stop working on a run here. The run continues later, or on another node."""


class _Timers:
    """The open timers of a body, ordered by deadline."""

    def __init__(self) -> None:
        self.positions: set[str] = set()
        self._heap: list[tuple[float, int, str]] = []  # May still contain timers that have ended.
        self._serials = itertools.count()

    def add(self, position: str, deadline: float) -> None:
        self.positions.add(position)
        heapq.heappush(self._heap, (deadline, next(self._serials), position))

    def earliest(self) -> str:
        """Return the position of the timer that is due first, or an empty string."""
        while self._heap and self._heap[0][2] not in self.positions:
            heapq.heappop(self._heap)
        return self._heap[0][2] if self._heap else ""


class Player:
    """Drives a body onward from its last record. A subclass defines how to execute and interrupt a call."""

    def reset(self) -> None:
        """Prepare for a new body. Call this first."""
        self.order: Order = Order()
        self.branches: int = 1
        """How many calls the body waits for. Its timers count as one, since only the earliest is served."""
        self._waits_for_one = True
        self._timers = _Timers()
        self._served_timer = ""
        self.tasks: dict[str, asyncio.Task[StepRecord]] = {}
        """By position, the asyncio task that will return the record of each open call."""
        self._interrupted: dict[str, asyncio.Task[StepRecord] | None] = {}
        """The open calls that are being interrupted, each with the task that was executing it."""
        self._halts: list[BaseException] = []

    @property
    def halted(self) -> bool:
        """Whether a branch has found that the run cannot continue on this node."""
        return bool(self._halts)

    @property
    def is_alone(self) -> bool:
        """Whether the body waits for a single call, and no other call is in progress."""
        return self._waits_for_one and not self.tasks

    def act(self, call: Recorded, *, unsure: bool) -> Coro[StepRecord]:
        """Execute a call and return its record. If `unsure`, an earlier owner may have begun it."""
        raise NotImplementedError

    async def interrupt(self, call: StepCall, *, unsure: bool) -> StepRecord:
        """Record that a step was interrupted, and return its record. If `unsure`, it may have begun."""
        raise NotImplementedError

    async def prepare(self, calls: list[Recorded], to_interrupt: set[str]) -> None:
        """Do the work that must precede `calls`. Calls in `to_interrupt` are interrupted, not executed."""
        raise NotImplementedError

    def deadline(self, call: SleepCall) -> Coro[float]:
        """Record a timer's deadline, unless it is already recorded, and return the deadline."""
        raise NotImplementedError

    async def wait_for_earlier_records(self, call: Recorded) -> None:
        """Wait until the body has received all earlier records, after which it cannot withdraw `call`."""
        self.order.number(call.position)
        while self.order.next != call.position and not self.halted:
            await self.order.changed()
        if self.halted:
            raise RunSuspended

    async def drive(
        self, playback: Playback, *, adopted: bool, cancel: Coro[StepRecord] | None = None
    ) -> None:
        """Drive a body until it ends or hits a programming error.

        If `cancel` is given, it writes the cancellation record, which the body receives first.
        """
        body = playback.body
        # Only calls that are open now can have been begun by an earlier owner.
        unsure = set(body.open) if adopted else set()
        self.order.last = playback.last
        try:
            if cancel is not None:
                self._deliver(playback, CANCEL, await cancel)
            while body.ended is None:
                if body.programming_error is not None:
                    self._halts.append(body.programming_error)
                    if (reason := await self._halt()) is not body.programming_error:
                        raise reason
                    return
                calls = await self._take_changes(body)
                await self.prepare(calls, body.to_interrupt)
                if self.is_alone:  # The usual case needs no asyncio task.
                    ((position, call),) = body.open.items()
                    if position in body.to_interrupt:
                        record = await self.interrupt(cast("StepCall", call), unsure=position in unsure)
                    else:
                        record = await self.act(call, unsure=position in unsure)
                    if self.tasks:  # The run was cancelled meanwhile, and that record may come first.
                        self._run_in_task(position, asyncio.sleep(0, record))
                        position, record = await self._next()
                else:
                    await self._start_all(body, calls, unsure)
                    position, record = await self._next()
                self._deliver(playback, position, record)
        finally:
            if self.tasks:
                await cancel_and_wait([*self.tasks.values(), *filter(None, self._interrupted.values())])
            self.tasks, self._interrupted, self._halts = {}, {}, []

    def add_cancel(self, writing: Coro[StepRecord]) -> None:
        """Deliver the run's cancellation record before the records of the steps in progress."""
        self.order.number(CANCEL)
        self._run_in_task(CANCEL, writing)

    def _deliver(self, playback: Playback, position: str, record: StepRecord) -> None:
        self.order.drop(position)
        self._timers.positions.discard(position)
        playback.deliver(position, record, read_detail(record.detail))

    async def _take_changes(self, body: Body) -> list[Recorded]:
        """Stop the waits that the body has withdrawn. Return the calls that are new or to be interrupted.

        The body has just received a record, and no other task has run since. So no wait has reached its turn,
        and no wait can be in the middle of a commit.
        """
        changed = body.take_changes()
        if len(body.open) == 1 and not (self.tasks or self._timers.positions):  # The usual case.
            self.branches, self._waits_for_one = 1, True
            return [*body.open.values()]
        calls = [call for call in changed if call.position in body.open]
        if self.tasks or self._timers.positions:
            stale = [call.position for call in changed if call.position not in body.open]
            self._timers.positions.difference_update(stale)
            if any(isinstance(call, SleepCall) for call in calls):  # A new timer may be due earlier.
                stale.append(self._served_timer)
            if tasks := [self.tasks.pop(position) for position in stale if position in self.tasks]:
                await cancel_and_wait(tasks)
                for position in stale:
                    self.order.drop(position)
        timers = len(self._timers.positions) + sum(isinstance(call, SleepCall) for call in calls)
        self.branches = len(body.open) - timers + bool(timers)
        self._waits_for_one = len(body.open) == 1
        return calls

    async def _start_all(self, body: Body, calls: list[Recorded], unsure: set[str]) -> None:
        """Begin the new calls and the earliest timer. The timer begins last, so that a signal can win."""
        timers = [call for call in calls if isinstance(call, SleepCall)]
        for call in calls:
            if not isinstance(call, SleepCall):
                self._start(
                    call, to_interrupt=call.position in body.to_interrupt, unsure=call.position in unsure
                )
        if timers:
            tasks = [asyncio.create_task(self.deadline(timer)) for timer in timers]
            try:
                await asyncio.wait(tasks)
            finally:
                await cancel_and_wait(tasks)
            for timer, task in zip(timers, tasks, strict=True):
                self._timers.add(timer.position, task.result())
        self._served_timer = self._timers.earliest()
        if self._served_timer:
            self._start(body.open[self._served_timer], to_interrupt=False, unsure=False)

    def _start(self, call: Recorded, *, to_interrupt: bool, unsure: bool) -> None:
        """Begin or interrupt a call, unless that has already happened."""
        position, acting = call.position, self.tasks.get(call.position)
        if to_interrupt and position not in self._interrupted:
            self._interrupted[position] = acting
            if acting is not None:
                acting.cancel()
            work = self._interrupt_after(acting, cast("StepCall", call), unsure=unsure)
        elif acting is None:
            work = self.act(call, unsure=unsure)
        else:
            return
        self._run_in_task(position, work)

    def _run_in_task(self, position: str, work: Coro[StepRecord]) -> None:
        task = self.tasks[position] = asyncio.create_task(work)
        task.add_done_callback(partial(self._finished, position))

    async def _interrupt_after(
        self, acting: asyncio.Task[StepRecord] | None, call: StepCall, *, unsure: bool
    ) -> StepRecord:
        if acting is not None:
            await asyncio.wait([acting])
            if not acting.cancelled() and acting.exception() is None:  # The step finished after all.
                return acting.result()
        return await self.interrupt(call, unsure=unsure or acting is not None)

    def _finished(self, position: str, task: asyncio.Task[StepRecord]) -> None:
        if self.tasks.get(position) is task:
            if (error := asyncio.CancelledError() if task.cancelled() else task.exception()) is None:
                # The call already has a number, unless it found its record in the journal.
                self.order.number(position)
            else:
                self._halts.append(error)
            self.order.notify()

    async def _next(self) -> tuple[str, StepRecord]:
        """Wait for the next record in sequence, and return its position and the record."""
        while not self.halted:
            position = self.order.next
            task = self.tasks.get(position)
            if task is not None and task.done() and not task.cancelled() and task.exception() is None:
                self._interrupted.pop(position, None)
                return position, self.tasks.pop(position).result()
            await self.order.changed()
        raise await self._halt()

    async def _halt(self) -> BaseException:
        """Let the steps in progress finish, and return the most serious reason why the run must stop."""
        self.order.notify()
        if self.tasks and not isinstance(self._halts[0], Lost):
            await asyncio.wait(self.tasks.values())
        return min(
            self._halts, key=lambda error: (not isinstance(error, Lost), isinstance(error, RunSuspended))
        )
