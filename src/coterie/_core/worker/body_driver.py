"""Executes a body's calls that have no record yet, and delivers their records in the order of `Order`."""

import asyncio
import heapq
import itertools
from collections.abc import Iterator, Mapping
from functools import partial
from typing import NamedTuple, Protocol, cast

from ..cluster.claims import Lost
from ..concurrency.background import cancel_and_wait
from ..effects import StepRecord
from ..replay.body import Body
from ..replay.commands import Coro, Recorded, SleepCall, StepCall, WaitCall
from ..replay.ordering import Order
from ..replay.replayer import Replayer
from ..runs.exceptions import MustPark, RunSuspended
from ..runs.journal import CANCEL, read_detail

_TOGETHER_S = 1.0
"""Timers this close fire together. After an outage, a later one gives the steps in between their chance."""
_MAX_DELIVERIES = 1000
"""How many records the body receives before the other tasks of the node get a turn."""


class _Executor(Protocol):
    """How the calls are executed. `WorkflowExecutor` documents the methods."""

    async def prepare(self, calls: list[Recorded], to_interrupt: set[str]) -> None: ...

    def execute_call(self, call: Recorded, *, may_have_started: bool) -> Coro[StepRecord]: ...

    def interrupt(self, call: StepCall, *, may_have_started: bool) -> Coro[StepRecord]: ...

    def deadline(self, call: SleepCall) -> Coro[float]: ...

    def fire(self, call: SleepCall, deadline: float) -> StepRecord: ...


class _Timer(NamedTuple):
    deadline: float
    serial: int
    position: str


class _Timers:
    """The open timers of a body, ordered by deadline."""

    def __init__(self) -> None:
        self.deadlines: dict[str, float] = {}
        self._heap: list[_Timer] = []  # May still contain timers that have ended.
        self._serials = itertools.count()

    def add(self, position: str, deadline: float) -> None:
        self.deadlines[position] = deadline
        heapq.heappush(self._heap, _Timer(deadline, next(self._serials), position))

    def earliest(self) -> str:
        """Return the position of the timer that is due first, or an empty string."""
        while self._heap:
            if self._heap[0].position in self.deadlines:
                return self._heap[0].position
            heapq.heappop(self._heap)
        return ""


class BodyDriver:
    """Drives one body onward from its last record."""

    def __init__(self, executor: _Executor, order: Order) -> None:
        self.order: Order = order
        self.branches: int = 1
        """How many calls the body waits for. Its timers count as one, since only the earliest is served."""
        self.tasks: dict[str, asyncio.Task[StepRecord]] = {}
        """By position, the asyncio task that will return the record of each open call."""
        self._executor = executor
        self._waits_for_one = True
        self._timers = _Timers()
        self._served_timer = ""
        self._may_have_started: set[str] = set()
        """The positions of the calls that an earlier owner may have begun."""
        self._interrupted: dict[str, asyncio.Task[StepRecord] | None] = {}
        """The open calls that are being interrupted, each with the task that was executing it."""
        self._halts: list[BaseException] = []
        self._open: Mapping[str, Recorded] = {}

    @property
    def is_halted(self) -> bool:
        """Whether a branch has found that the run cannot continue on this node."""
        return bool(self._halts)

    @property
    def is_alone(self) -> bool:
        """Whether the body waits for a single call, and no other call is in progress."""
        return self._waits_for_one and not self.tasks

    async def wait_for_earlier_records(self, call: Recorded) -> None:
        """Wait until the body has received all earlier records, after which it cannot withdraw `call`."""
        self.order.number(call.position)
        while self.order.next != call.position and not self.is_halted:
            await self.order.changed(call.position)
        if self.is_halted:
            raise RunSuspended

    def signal_waits(self) -> Iterator[WaitCall]:
        """Yield the open waits for signals, in the order in which they began."""
        return (call for call in self._open.values() if isinstance(call, WaitCall))

    async def wait_for_end_of(self, call: Recorded) -> None:
        """Wait until the body has received or withdrawn an open call, or the run must stop."""
        while call.position in self._open and not self.is_halted:
            await self.order.changed(call.position)

    async def drive(self, replayer: Replayer, *, is_recovered: bool, cancel: Coro[StepRecord] | None) -> None:
        """Drive a body until it ends or hits a programming error.

        If `cancel` is given, it writes the cancellation record, which the body receives first.
        """
        body = replayer.body
        self._open = body.open
        if is_recovered:
            self._may_have_started = set(body.open)
        self.order.last = replayer.last
        try:
            if cancel is not None:
                self.deliver(replayer, CANCEL, await cancel)
            while body.ended is None:
                if body.programming_error is not None:
                    self._halts.append(body.programming_error)
                    reason = await self._halt()
                    if reason is not body.programming_error:
                        raise reason
                    return
                calls = await self._take_changes(body)
                await self._prepare(calls, body)
                if self.is_alone:
                    await self._execute_only_call(replayer)
                else:
                    await self._start_all(body, calls)
                    await self._deliver_next(replayer)
        finally:
            if self.tasks:
                interrupted = [task for task in self._interrupted.values() if task is not None]
                await cancel_and_wait([*self.tasks.values(), *interrupted])
            self.tasks.clear()
            self._interrupted.clear()
            self._halts.clear()
            self.branches = 1  # The undos that may follow run one at a time.

    async def _prepare(self, calls: list[Recorded], body: Body) -> None:
        try:
            await self._executor.prepare(calls, body.to_interrupt)
        except MustPark as refusal:
            self._halts.append(refusal)
            raise await self._halt() from None

    def add_cancel(self, writing: Coro[StepRecord]) -> None:
        """Deliver the run's cancellation record before the records of the steps in progress."""
        self.order.number(CANCEL)
        self._run_in_task(CANCEL, writing)

    async def _execute_only_call(self, replayer: Replayer) -> None:
        """Execute the body's only open call. This usual case needs no asyncio task."""
        (call,) = replayer.body.open.values()
        may_have_started = call.position in self._may_have_started
        if call.position in replayer.body.to_interrupt:
            record = await self._executor.interrupt(cast("StepCall", call), may_have_started=may_have_started)
        else:
            record = await self._executor.execute_call(call, may_have_started=may_have_started)
        if self.tasks:  # The run was cancelled meanwhile, and that record may come first.
            self._run_in_task(call.position, asyncio.sleep(0, record))
            await self._deliver_next(replayer)
        else:
            self.deliver(replayer, call.position, record)

    async def _take_changes(self, body: Body) -> list[Recorded]:
        """Stop the waits that the body has withdrawn. Return the calls that are new or to be interrupted.

        The body has just received a record, and no other task has run since. So no wait has reached its turn,
        and no wait can be in the middle of a commit.
        """
        changed = body.take_changes()
        if len(body.open) == 1 and not self.tasks and not self._timers.deadlines:  # The usual case.
            self.branches = 1
            self._waits_for_one = True
            return list(body.open.values())
        calls = [call for call in changed if call.position in body.open]
        new_timers = [call for call in calls if isinstance(call, SleepCall)]
        stale = [call.position for call in changed if call.position not in body.open]
        for position in stale:
            self._timers.deadlines.pop(position, None)
        if new_timers:  # A new timer may be due earlier.
            stale.append(self._served_timer)
        stale_tasks = [self.tasks.pop(position) for position in stale if position in self.tasks]
        if stale_tasks:
            await cancel_and_wait(stale_tasks)
            for position in stale:
                self.order.drop(position)
        timers = len(self._timers.deadlines) + len(new_timers)
        self.branches = len(body.open) - timers + min(timers, 1)
        self._waits_for_one = len(body.open) == 1
        return calls

    async def _start_all(self, body: Body, calls: list[Recorded]) -> None:
        """Begin the new calls and the earliest timer. The timer begins last, so that a signal can win."""
        timers = []
        for call in calls:
            if isinstance(call, SleepCall):
                timers.append(call)
            elif call.position in body.to_interrupt and call.position not in self._interrupted:
                self._start_interrupting(cast("StepCall", call))
            else:
                self._start(call)
        if timers:
            tasks = [asyncio.create_task(self._executor.deadline(timer)) for timer in timers]
            try:
                await asyncio.wait(tasks)
            finally:
                await cancel_and_wait(tasks)
            for timer, task in zip(timers, tasks, strict=True):
                self._timers.add(timer.position, task.result())
        self._served_timer = self._timers.earliest()
        if self._served_timer:
            self._start(body.open[self._served_timer])

    def _start(self, call: Recorded) -> None:
        if call.position not in self.tasks:
            may_have_started = call.position in self._may_have_started
            self._run_in_task(
                call.position, self._executor.execute_call(call, may_have_started=may_have_started)
            )

    def _start_interrupting(self, call: StepCall) -> None:
        executing = self.tasks.get(call.position)
        self._interrupted[call.position] = executing
        if executing is not None:
            executing.cancel()
        self._run_in_task(call.position, self._interrupt_after(executing, call))

    async def _interrupt_after(
        self, executing: asyncio.Task[StepRecord] | None, call: StepCall
    ) -> StepRecord:
        may_have_started = call.position in self._may_have_started
        if executing is not None:
            await asyncio.wait([executing])
            if _has_succeeded(executing):  # The step finished after all.
                return executing.result()
            may_have_started = True
        return await self._executor.interrupt(call, may_have_started=may_have_started)

    def _run_in_task(self, position: str, work: Coro[StepRecord]) -> None:
        task = asyncio.create_task(work)
        task.add_done_callback(partial(self._on_task_done, position))
        self.tasks[position] = task

    def _on_task_done(self, position: str, task: asyncio.Task[StepRecord]) -> None:
        if self.tasks.get(position) is not task:
            return
        error: BaseException | None = asyncio.CancelledError()
        if not task.cancelled():
            error = task.exception()
        if error is None:
            self.order.number(position)  # It already has a number, unless it found its record in the journal.
        else:
            self._halts.append(error)
            self.order.notify_all()
        self.order.notify()

    async def _deliver_next(self, replayer: Replayer) -> None:
        """Wait for the next record in sequence, and give it to the body together with those that are ready.

        A replay does the same. The calls that these records lead to then share their commits.
        """
        while not self.is_halted:
            deadline = self._timers.deadlines.get(self.order.next)
            record = self._deliver_if_finished(replayer)
            if record is not None:
                due_by = deadline and min(deadline + _TOGETHER_S, read_detail(record.detail).at)
                self._deliver_ready(replayer, due_by)
                return
            await self.order.changed()
        raise await self._halt()

    def _deliver_if_finished(self, replayer: Replayer) -> StepRecord | None:
        position = self.order.next
        task = self.tasks.get(position)
        if task is None or not _has_succeeded(task):
            return None
        del self.tasks[position]
        self._interrupted.pop(position, None)
        self.deliver(replayer, position, task.result())
        return task.result()

    def _deliver_ready(self, replayer: Replayer, due_by: float | None) -> None:
        """Deliver the steps that have finished, and after a timer those that are `due_by` that time."""
        body = replayer.body
        for _ in range(_MAX_DELIVERIES):
            if body.ended is not None or body.programming_error is not None:
                return
            if isinstance(body.open.get(self.order.next), StepCall):
                if self._deliver_if_finished(replayer) is None:
                    return
            elif not due_by or self.order.next or not self._fire_if_due(replayer, due_by):
                return

    def _fire_if_due(self, replayer: Replayer, now: float) -> bool:
        body = replayer.body
        position = self._timers.earliest()
        if not position or self._timers.deadlines[position] > now:
            return False
        call = body.open.get(position)
        if not isinstance(call, SleepCall):  # The body has just withdrawn it.
            del self._timers.deadlines[position]
        elif body.has_new_wait:  # A pending signal wins over a timer that is due.
            return False
        else:
            self.deliver(replayer, position, self._executor.fire(call, self._timers.deadlines[position]))
        return True

    def deliver(self, replayer: Replayer, position: str, record: StepRecord) -> None:
        """Give the body the record that is next in sequence."""
        self.order.drop(position)
        self._timers.deadlines.pop(position, None)
        replayer.deliver(position, record, read_detail(record.detail))

    async def _halt(self) -> BaseException:
        """Let the steps in progress finish, and return the most serious reason why the run must stop."""
        self.order.notify_all()
        if self.tasks and not isinstance(self._halts[0], Lost):
            await asyncio.wait(self.tasks.values())
        return max(self._halts, key=_severity)


def _has_succeeded(task: asyncio.Task[StepRecord]) -> bool:
    return task.done() and not task.cancelled() and task.exception() is None


def _severity(reason: BaseException) -> int:
    if isinstance(reason, Lost):
        return 2
    if isinstance(reason, RunSuspended):
        return 0
    return 1
