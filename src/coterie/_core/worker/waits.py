"""How a run waits for a timer, a signal or a child, and when it is unloaded from memory while it waits."""

import asyncio
import math
from collections.abc import Awaitable
from contextlib import aclosing, suppress
from contextvars import Context
from functools import partial
from typing import NamedTuple

from ..concurrency.background import cancel_and_wait
from ..effects import StepRecord
from ..errors import CoterieError
from ..ports.store import ABSENT, Check, Commit, Store
from ..replay.commands import Recorded, SleepCall, WaitCall
from ..runs import transitions
from ..runs.exceptions import RunSuspended
from ..runs.hints import POLL_S
from ..runs.journal import START_SUFFIX, StepDetail, read_detail
from ..runs.mailbox import Mailbox
from ..runs.parents import UNCONFIRMED_S, AwaitedChild, change_wait, mark_children, may_leave, next_look_at
from ..runs.state import FOREVER_S, RunRecord, Status, encode
from ..runs.writer import NewRecord
from .body_driver import BodyDriver
from .owned_run import OwnedRun

_CHECK_S = 1.0
"""The interval at which an in-memory wait checks for its signal, and whether all other calls wait too."""
_MAX_IDLE_S = 10.0
"""A run that has nothing to do for longer than this is suspended."""
_LONG_JOURNAL = 8
"""A run with this many records first waits for a signal in memory, to avoid a costly replay."""
_QUIET_S_PER_RECORD = 0.02
"""A parent stays in memory for longer, the more its replay would cost."""


class _Wait(NamedTuple):
    until: float
    signal: str = ""


class _Suspension(NamedTuple):
    waits: tuple[_Wait, ...]
    children: tuple[AwaitedChild, ...]


class Waits:
    """The waits of one run. Once all of its branches only wait, each raises `RunSuspended`."""

    def __init__(self, owned: OwnedRun, driver: BodyDriver) -> None:
        self._owned = owned
        self._writer = owned.writer
        self._capacity = owned.capacity
        self._clock = owned.runs.clock
        self._driver = driver
        self._open: dict[str, _Wait] = {}
        self._children: dict[AwaitedChild, asyncio.Timeout] = {}
        """The children that the run waits for, each with the means to stop that wait."""
        self._watching: asyncio.Task[None] | None = None
        self._quiet_s = 0.0
        """For how long no wait for a child has begun or ended."""
        self._may_leave_children = False
        self._suspension: _Suspension | None = None
        queue = self._writer.run.routing.queue
        self._has_share = bool(queue) and owned.runs.queue_in_force(queue)._limits_work
        """Whether the run has a share of its queue's `concurrency` only for as long as it is on a node."""
        self._max_idle_s = _CHECK_S if self._has_share else _MAX_IDLE_S

    # Timers.

    async def sleep(self, call: SleepCall) -> StepRecord:
        """Wait until a timer is due, and return its record."""
        until = await self.deadline(call, call.seconds, may_suspend=self._driver.is_alone)
        while await self._clock.now() < until:
            await self._idle(call.position, _Wait(until))
        # An earlier record may make the body cancel the timer.
        await self._driver.wait_for_earlier_records(call)
        return self.fire(call, until)

    def fire(self, call: SleepCall, until: float) -> StepRecord:
        """Buffer the record of a timer that is due, and whose turn it is."""
        now = max(until, self._clock.time())
        number = self._driver.order.number(call.position)
        detail = StepDetail(now, took_s=now - until + call.seconds, number=number, delay_s=call.seconds)
        record = StepRecord(call.name, b"", encode(detail))
        self._writer.add(call.position, record)
        return record

    async def deadline(self, call: Recorded, seconds: float, *, may_suspend: bool = False) -> float:
        """Return when a call times out: `seconds` after it first began, on any node."""
        position = call.position + START_SUFFIX
        recorded = self._writer.records.get(position)
        if recorded is not None:
            return read_detail(recorded.detail).until
        if isinstance(call, SleepCall) and call.until:
            until = call.until
        else:
            until = await self._clock.after(seconds)
        if seconds:
            detail = StepDetail(until - seconds, until=until, delay_s=seconds)
            self._writer.add(position, StepRecord(call.name, b"", encode(detail)))
        if may_suspend and seconds > self._max_idle_s:  # One commit stores the deadline and suspends the run.
            await self._writer.apply(partial(transitions.suspend, until=until))
            raise RunSuspended
        await self._writer.save()
        return until

    # Signals.

    async def signal(self, call: WaitCall) -> StepRecord:
        """Take the oldest matching signal from the mailbox, or wait until one arrives or time runs out."""
        order = self._driver.order
        until = self._clock.time() + FOREVER_S
        if call.timeout_s is not None:
            until = await self.deadline(call, call.timeout_s)
        await self._writer.save()
        in_memory_until = min(until, self._clock.time() + self._max_idle_s)
        while True:
            # Take a number first, so that a pending signal wins over a timer that is already due.
            number = order.number(call.position)
            is_its_turn = order.next == call.position
            mailbox = await self._writer.read_mailbox()
            signal = mailbox.oldest(call.signal.name)
            if signal is None and (call.timeout_s is None or await self._clock.now() < until):
                order.drop(call.position)
                if not await self._watch_mailbox(mailbox, in_memory_until):
                    await self._idle(call.position, _Wait(until, call.signal.name))
                continue
            # Wait for the turn first, so that the wait cannot consume the signal and then lose in `first`.
            await self._driver.wait_for_earlier_records(call)
            if not is_its_turn:  # An earlier wait may have taken a signal since the read.
                continue
            if signal is not None and (rival := self._rival_of(call, mailbox)):
                order.drop(call.position)
                await self._driver.wait_for_end_of(rival)
                continue
            if signal is None:
                value = b""
                removal = Commit(checks=(mailbox.unchanged,))
            else:
                value = self._owned.runs.payload_hook.decode(signal.value)
                removal = mailbox.removal_of(signal)
            record = StepRecord(call.name, value, encode(StepDetail(self._clock.time(), number=number)))
            if await self._writer.apply(None, also=removal, new=NewRecord(call.position, record)):
                return record  # Otherwise another signal has changed the mailbox, so try again.

    def _rival_of(self, call: WaitCall, mailbox: Mailbox) -> WaitCall | None:
        """Return a wait that comes first: an earlier one for the same signal, or one for an older signal."""
        first: dict[str, WaitCall] = {}
        previous = None
        for each in self._driver.signal_waits():
            if each is call and previous is not None:
                return previous
            if each.signal.name == call.signal.name:
                previous = each
            first.setdefault(each.signal.name, each)
        oldest = mailbox.oldest(*first)
        return None if oldest is None or first[oldest.name] is call else first[oldest.name]

    async def _watch_mailbox(self, mailbox: Mailbox, until: float) -> bool:
        """Wait in memory if a replay would be costly. Return whether the mailbox has changed in time."""
        if len(self._writer.records) < _LONG_JOURNAL or self._clock.time() >= until:
            return False
        if not self._capacity.may_watch_for_signal:
            return False
        watching = asyncio.create_task(_wait_for_change(self._owned.runs.store, mailbox.unchanged))
        pausing = asyncio.create_task(self._pause_until(until))
        self._capacity.signal_watches += 1
        try:
            await asyncio.wait([watching, pausing], return_when=asyncio.FIRST_COMPLETED)
            return watching.done() and watching.result()
        finally:
            self._capacity.signal_watches -= 1
            await cancel_and_wait([watching, pausing])

    async def _pause_until(self, until: float) -> None:
        while not self._driver.is_halted:
            left_s = until - await self._clock.now()
            if left_s <= 0:
                return
            await self._owned.pause(min(_CHECK_S, left_s))

    # Children.

    async def child[T](self, child: AwaitedChild, waiting: Awaitable[T]) -> T:
        """Wait for a child run. If that takes long, the run leaves the node: see `runs/parents.py`."""
        scope = asyncio.timeout(None)
        try:
            async with scope:
                self._children[child] = scope
                self._note_change_of_children()
                return await waiting
        except TimeoutError:
            if scope.expired():
                raise RunSuspended from None
            raise
        finally:
            del self._children[child]
            self._note_change_of_children()

    def _note_change_of_children(self) -> None:
        self._quiet_s = 0.0
        self._may_leave_children = False
        if self._children and self._watching is None:
            self._watching = asyncio.create_task(self._watch_children(), context=Context())
        elif not self._children and self._watching is not None:
            self._watching.cancel()
            self._watching = None

    async def _watch_children(self) -> None:
        """Decide when the run may leave its children, and then stop the waits for them."""
        while True:
            await asyncio.sleep(_CHECK_S)
            self._quiet_s += _CHECK_S
            if not self._may_leave_children and not self._driver.is_halted:
                self._may_leave_children = await self._is_time_to_leave_children()
            if self._must_leave():
                for scope in self._children.values():
                    if not scope.expired():
                        scope.reschedule(0)

    async def _is_time_to_leave_children(self) -> bool:
        quiet_s = self._quiet_s
        if self._capacity.is_crowded and quiet_s >= POLL_S:  # Its children would find no room.
            return True
        due_s = math.ceil(_CHECK_S + _QUIET_S_PER_RECORD * len(self._writer.records))
        if self._has_share:
            due_s = math.ceil(_CHECK_S)
        if quiet_s < due_s or (quiet_s - due_s) % POLL_S:
            return False
        with suppress(CoterieError):
            return await may_leave(self._owned.runs, tuple(self._children)) and self._quiet_s == quiet_s
        return False

    async def pause(self, position: str, seconds: float) -> None:
        """Wait out a backoff, or the time between two polls of a remote child. Nothing is recorded."""
        until = await self._clock.now() + seconds
        while await self._clock.now() < until:
            await self._idle(position, _Wait(until))

    # Leaving the node.

    async def _idle(self, position: str, wait: _Wait) -> None:
        """Sleep briefly, or raise `RunSuspended` if the whole run has nothing to do."""
        self._open[position] = wait
        try:
            if self._must_leave():
                raise RunSuspended
            await self._owned.pause(max(0.0, min(_CHECK_S, wait.until - self._clock.time())))
        finally:
            del self._open[position]
        if self._suspension is not None:
            raise RunSuspended

    def _must_leave(self) -> bool:
        """Decide to suspend the run if all of its branches only wait. Return whether it has to stop."""
        waits, children = self._open.values(), self._children
        only_waits = len(waits) + len(children) == self._driver.branches
        if self._suspension is None and only_waits and (self._may_leave_children or not children):
            first = min(waits, default=_Wait(math.inf))
            is_long = first.until - self._clock.time() > self._max_idle_s
            if is_long or (first.signal and self._driver.branches == 1):
                self._suspension = _Suspension(tuple(waits), tuple(children))
        return self._suspension is not None or self._driver.is_halted

    async def store_suspension(self) -> None:
        """If the run stopped because it is only waiting, store what wakes it. Any node may continue it."""
        suspension, writer = self._suspension, self._writer
        if suspension is None:
            return
        are_marked = not suspension.children or await mark_children(writer, suspension.children)
        while True:
            mailbox = await writer.read_mailbox()
            suspend = partial(self._suspend, suspension, mailbox)
            if await writer.apply(suspend, also=Commit(checks=(mailbox.unchanged,))):
                break
        if writer.run.status is not Status.WAITING:
            return
        if not are_marked or await self._owned.backoffs.were_ended():
            await change_wait(writer, transitions.wake(writer.run, at=self._clock.time()))
        elif suspension.children:
            await self._confirm(suspension.children)

    async def _confirm(self, children: tuple[AwaitedChild, ...]) -> None:
        writer = self._writer
        until = await next_look_at(writer, children)
        if until is None:
            await change_wait(writer, transitions.wake(writer.run, at=self._clock.time()))
        else:
            await change_wait(writer, transitions.extend_wait(writer.run, until=until))

    def _suspend(self, suspension: _Suspension, mailbox: Mailbox, run: RunRecord) -> RunRecord:
        signals = sorted({wait.signal for wait in suspension.waits if wait.signal})
        until = min((wait.until for wait in suspension.waits), default=0.0)
        waiting = transitions.suspend(run, until=until, signals=tuple(signals))
        waiting = transitions.with_step_error(waiting, error=self._owned.backoffs.left_error)
        if mailbox.oldest(*signals) is not None:
            return transitions.wake(waiting, at=self._clock.time())  # A signal has arrived meanwhile.
        if not suspension.children:
            return waiting
        waiting = transitions.with_awaited_children(waiting)
        return transitions.extend_wait(waiting, until=self._clock.time() + UNCONFIRMED_S)


async def _wait_for_change(store: Store, check: Check) -> bool:
    """Return True once the version of a key differs from `check`, or False if the watch ends."""
    with suppress(CoterieError):
        async with aclosing(store.watch(check.key)) as batches:
            async for batch in batches:
                if batch.changes and batch.changes[-1].version != check.version:
                    return True
                if batch.snapshot and not batch.changes and check.version != ABSENT:
                    return True
    return False
