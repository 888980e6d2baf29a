"""How a run waits for a timer, a signal or a child, and when it is unloaded from memory while it waits."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextlib import aclosing, suppress
from typing import NamedTuple, TypeVar

from ..concurrency.background import cancel_and_wait
from ..effects import StepRecord
from ..errors import CoterieError
from ..ports.store import ABSENT, Check, Commit, Put, Store
from ..replay.commands import Recorded, SleepCall, WaitCall
from ..runs.client import POLL_S
from ..runs.state import FOREVER_S, START_SUFFIX, Status, StepDetail, encode, read_detail
from .body_driver import Player, RunSuspended
from .step_executor import Run

__all__ = ["Waits"]

T = TypeVar("T")

_POLL_S = 1.0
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
    """The waits of one run. Once all branches only wait, each raises `RunSuspended`, and `suspend` runs."""

    def __init__(self, run: Run, player: Player) -> None:
        self._run = run
        self._player = player
        self._workload = run.workload
        self._clock = run.runs.clock
        self._open: dict[str, _Wait] = {}
        self._suspended: tuple[_Wait, ...] = ()

    async def sleep(self, call: SleepCall) -> StepRecord:
        """Wait until a timer is due, and return its record."""
        run, order = self._run, self._player.order
        until = await self.deadline(call, call.seconds, may_suspend=self._player.is_alone)
        while await self._clock.now() < until:
            await self._idle(call.position, _Wait(until))
        # An earlier record may make the body cancel the timer.
        await self._player.wait_for_earlier_records(call)
        now = max(until, self._clock.time())
        detail = StepDetail(
            now, took_s=now - until + call.seconds, number=order.number(call.position), delay_s=call.seconds
        )
        record = StepRecord(call.name, b"", encode(detail))
        run.add(call.position, record)
        if run.is_branching:
            await run.save()
        return record

    async def deadline(self, call: Recorded, seconds: float, *, may_suspend: bool = False) -> float:
        """Return when a call times out: `seconds` after it first began, on any node."""
        run, position = self._run, call.position + START_SUFFIX
        if (recorded := run.records.get(position)) is not None:
            return read_detail(recorded.detail).until
        until = await self._clock.after(seconds)
        if seconds:
            detail = StepDetail(until - seconds, until=until, delay_s=seconds)
            run.add(position, StepRecord(call.name, b"", encode(detail)))
        if may_suspend and seconds > _MAX_IDLE_S:  # One commit stores the deadline and suspends the run.
            await run.update_head(status=Status.DUE, due=until, owner="", takeovers=0)
            raise RunSuspended
        await run.save()
        return until

    async def signal(self, call: WaitCall) -> StepRecord:
        """Take the oldest matching signal from the mailbox, or wait until one arrives or time runs out."""
        run, order = self._run, self._player.order
        until = self._clock.time() + FOREVER_S
        if call.timeout_s is not None:
            until = await self.deadline(call, call.timeout_s)
        await run.save()
        leaves = min(until, self._clock.time() + _MAX_IDLE_S)
        while True:
            # Take a number first, so that a pending signal wins over a timer that is already due.
            number = order.number(call.position)
            mail, unchanged = await run.mailbox()
            first = next((signal for signal in mail if signal[0] == call.signal.name), None)
            if first is None and (call.timeout_s is None or await self._clock.now() < until):
                order.drop(call.position)
                if not await self._linger(unchanged, leaves):
                    await self._idle(call.position, _Wait(until, call.signal.name))
                continue
            # Wait for the turn first, so that the wait cannot consume the signal and then lose in `first`.
            await self._player.wait_for_earlier_records(call)
            value, taking = b"", Commit()
            if first is not None:
                mail.remove(first)
                value = run.runs.payload_hook.decode(first[1])
                taking = Commit((Put(unchanged.key, encode(mail)),)) if mail else Commit((), (unchanged.key,))
            detail = StepDetail(self._clock.time(), number=number)
            record = StepRecord(call.name, value, encode(detail))
            if await run.store(
                {}, Commit(taking.puts, taking.deletes, (unchanged,)), (call.position, record)
            ):
                return record  # Otherwise another signal has changed the mailbox, so try again.

    async def _linger(self, mailbox: Check, until: float) -> bool:
        """Wait in memory if a replay would be costly; return whether the mailbox has changed in time."""
        run, workload = self._run, self._workload
        if len(run.records) < _LONG_JOURNAL or not workload.may_linger or self._clock.time() >= until:
            return False

        async def pause() -> None:
            while not self._player.halted and (left_s := until - await self._clock.now()) > 0:
                await run.pause(min(_POLL_S, left_s))

        tasks = asyncio.create_task(_wait_for_change(run.runs.store, mailbox)), asyncio.create_task(pause())
        workload.lingering += 1
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            return tasks[0] in done and tasks[0].result()
        finally:
            workload.lingering -= 1
            await cancel_and_wait(tasks)

    async def child(self, position: str, waiting: Awaitable[T]) -> T:
        """Wait for a child run. Parents leave a crowded node, or their children would find no room."""
        task = asyncio.ensure_future(waiting)
        try:
            while not (await asyncio.wait([task], timeout=POLL_S))[0]:
                self._open.pop(position, None)
                if self._workload.is_crowded:
                    now = await self._clock.now()
                    away_s = min(max(2 * _MAX_IDLE_S, (now - self._run.head.began) / 10), _MAX_EVICTION_S)
                    self._open[position] = _Wait(now + away_s)
                self._leave_if_idle()
            return task.result()
        finally:
            self._open.pop(position, None)
            if not task.done():
                await cancel_and_wait([task])

    async def suspend(self) -> None:
        """If the run stopped because it is only waiting, store what wakes it. Any node may continue it."""
        run, signals = self._run, tuple(sorted({wait.signal for wait in self._suspended if wait.signal}))
        while self._suspended:
            due = min(wait.until for wait in self._suspended)
            mail, unchanged = await run.mailbox()
            changes: dict[str, object] = {"status": Status.DUE, "owner": "", "takeovers": 0}
            if any(name in signals for name, _ in mail):
                changes |= {"due": self._clock.time(), "ready": True}
            else:
                changes |= {"due": due, "signals": signals}
            if await run.store(changes, Commit(checks=(unchanged,))):
                return

    async def _idle(self, position: str, wait: _Wait) -> None:
        """Sleep briefly, or raise `RunSuspended` if the whole run has nothing to do."""
        self._open[position] = wait
        try:
            self._leave_if_idle()
            await self._run.pause(max(0.0, min(_POLL_S, wait.until - self._clock.time())))
        finally:
            del self._open[position]
        if self._suspended:
            raise RunSuspended

    def _leave_if_idle(self) -> None:
        waits = self._open.values()
        if not self._suspended and len(waits) == self._player.branches:
            first = min(waits)
            if first.until - self._clock.time() > _MAX_IDLE_S or (first.signal and len(waits) == 1):
                self._suspended = tuple(waits)
        if self._suspended or self._player.halted:
            raise RunSuspended


async def _wait_for_change(store: Store, check: Check) -> bool:
    """Return True once the version of a key differs from `check`, or False if the watch ends."""
    with suppress(CoterieError):
        async with aclosing(store.watch(check.key)) as batches:
            async for batch in batches:
                if batch.changes or batch.snapshot:
                    version = batch.changes[-1].version if batch.changes else ABSENT
                    if version != check.version:
                        return True
    return False
