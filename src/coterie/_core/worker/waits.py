"""How a run waits for a timer, a signal or a child, and when it is unloaded from memory while it waits."""

import asyncio
from collections.abc import Awaitable
from contextlib import aclosing, suppress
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
from ..runs.state import FOREVER_S, RunRecord, encode
from ..runs.writer import NewRecord
from .body_driver import BodyDriver
from .owned_run import OwnedRun

_CHECK_S = 1.0
"""The interval at which an in-memory wait checks for its signal, and whether all other calls wait too."""
_MAX_IDLE_S = 10.0
"""A run that has nothing to do for longer than this is suspended."""
_LONG_JOURNAL = 8
"""A run with this many records first waits for a signal in memory, to avoid a costly replay."""
_MAX_EVICTION_S = 600.0
"""How long a parent that was evicted from a crowded node may take to notice that its child has ended."""


class _Wait(NamedTuple):
    until: float
    signal: str = ""


class Waits:
    """The waits of one run. Once all of its branches only wait, each raises `RunSuspended`."""

    def __init__(self, owned: OwnedRun, driver: BodyDriver) -> None:
        self._owned = owned
        self._writer = owned.writer
        self._capacity = owned.capacity
        self._clock = owned.runs.clock
        self._driver = driver
        self._open: dict[str, _Wait] = {}
        self._suspended: tuple[_Wait, ...] = ()

    # Timers.

    async def sleep(self, call: SleepCall) -> StepRecord:
        """Wait until a timer is due, and return its record."""
        until = await self.deadline(call, call.seconds, may_suspend=self._driver.is_alone)
        while await self._clock.now() < until:
            await self._idle(call.position, _Wait(until))
        # An earlier record may make the body cancel the timer.
        await self._driver.wait_for_earlier_records(call)
        now = max(until, self._clock.time())
        number = self._driver.order.number(call.position)
        detail = StepDetail(now, took_s=now - until + call.seconds, number=number, delay_s=call.seconds)
        record = StepRecord(call.name, b"", encode(detail))
        self._writer.add(call.position, record)
        if self._writer.branches:
            await self._writer.save()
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
        if may_suspend and seconds > _MAX_IDLE_S:  # One commit stores the deadline and suspends the run.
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
        in_memory_until = min(until, self._clock.time() + _MAX_IDLE_S)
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

    async def child[T](self, position: str, waiting: Awaitable[T]) -> T:
        """Wait for a child run. Parents leave a crowded node, or their children would find no room."""
        task = asyncio.ensure_future(waiting)
        try:
            while True:
                await asyncio.wait([task], timeout=POLL_S)
                if task.done():
                    return task.result()
                self._open.pop(position, None)
                if self._capacity.is_crowded:
                    now = await self._clock.now()
                    age_s = now - self._writer.run.progress.began
                    away_s = min(max(2 * _MAX_IDLE_S, age_s / 10), _MAX_EVICTION_S)
                    self._open[position] = _Wait(now + away_s)
                self._leave_if_idle()
        finally:
            self._open.pop(position, None)
            if not task.done():
                await cancel_and_wait([task])

    async def pause(self, position: str, seconds: float) -> None:
        """Wait between two polls of a remote child. Nothing is recorded."""
        until = await self._clock.now() + seconds
        while await self._clock.now() < until:
            await self._idle(position, _Wait(until))

    # Leaving the node.

    async def _idle(self, position: str, wait: _Wait) -> None:
        """Sleep briefly, or raise `RunSuspended` if the whole run has nothing to do."""
        self._open[position] = wait
        try:
            self._leave_if_idle()
            await self._owned.pause(max(0.0, min(_CHECK_S, wait.until - self._clock.time())))
        finally:
            del self._open[position]
        if self._suspended:
            raise RunSuspended

    def _leave_if_idle(self) -> None:
        waits = self._open.values()
        if not self._suspended and len(waits) == self._driver.branches:
            first = min(waits)
            is_long = first.until - self._clock.time() > _MAX_IDLE_S
            if is_long or (first.signal and len(waits) == 1):
                self._suspended = tuple(waits)
        if self._suspended or self._driver.is_halted:
            raise RunSuspended

    async def store_suspension(self) -> None:
        """If the run stopped because it is only waiting, store what wakes it. Any node may continue it."""
        while self._suspended:
            mailbox = await self._writer.read_mailbox()
            if await self._writer.apply(
                partial(self._suspend, mailbox), also=Commit(checks=(mailbox.unchanged,))
            ):
                return

    def _suspend(self, mailbox: Mailbox, run: RunRecord) -> RunRecord:
        signals = sorted({wait.signal for wait in self._suspended if wait.signal})
        waiting = transitions.suspend(run, until=min(self._suspended).until, signals=tuple(signals))
        if mailbox.oldest(*signals) is None:
            return waiting
        return transitions.wake(waiting, at=self._clock.time())  # A signal has arrived meanwhile.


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
