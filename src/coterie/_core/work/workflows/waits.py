"""How a run waits for a time, a signal or a child, and when it leaves its node's memory meanwhile."""

from __future__ import annotations

import asyncio
from contextlib import aclosing, suppress
from typing import NamedTuple, TypeVar

import msgspec

from ...errors import CoterieError
from ...kernel import StepRecord
from ...kernel.commits import joined
from ...kernel.executions import is_cancelled
from ...ports.background import cancel_and_wait
from ...ports.store import ABSENT, Check, Commit, Put, Store
from .calls import Coro, Recorded, SleepCall, StepCall, WaitCall
from .ownership import OwnedRun
from .player import Left, Player
from .records import FOREVER_S, UNTIL, Detail, Status, encode, read_detail
from .runs import POLL_S
from .workload import Workload

__all__ = ["Waits"]

T = TypeVar("T")

_POLL_S = 1.0
"""How often a wait beside other calls checks for its signal, and whether the others only wait too."""
_SHORT_S = 10.0
"""A run that has nothing to do for longer than this is suspended."""
_LONG_JOURNAL = 16
"""With this many records, a run waits for a signal in memory at first, to spare the replay."""
_MAX_EVICTION_S = 600.0
"""How long a parent that was evicted from a crowded node may take to notice that its child has ended."""


class _Wait(NamedTuple):
    until: float
    signal: str = ""


class Waits:
    """The waits of one run. Once all its branches only wait, each raises `Left`, and `suspend` follows."""

    def __init__(self, run: OwnedRun, player: Player, workload: Workload) -> None:
        self._run = run
        self._player = player
        self._workload = workload
        self._clock = run.runs.clock
        self._open: dict[str, _Wait] = {}
        self._suspended: tuple[_Wait, ...] = ()

    async def sleep(self, call: SleepCall) -> StepRecord:
        """Wait until a sleep is over, and record that."""
        run, order = self._run, self._player.order
        until = await self.deadline(call, call.seconds, may_suspend=self._player.is_alone)
        while await self._clock.now() < until:
            await self._idle(call.position, _Wait(until))
        await self._player.take_turn(call)  # An earlier record may make the body cancel the timer.
        now = max(until, self._clock.time())
        detail = Detail(
            now, took_s=now - until + call.seconds, number=order.number(call.position), delay_s=call.seconds
        )
        record = StepRecord(call.name, b"", encode(detail))
        await run.write(run.key_of(call), record)
        return record

    async def deadline(self, call: Recorded, seconds: float, *, may_suspend: bool = False) -> float:
        """Return when a call times out: `seconds` after it has first begun, on whichever node."""
        run, key = self._run, self._run.key_of(call) + UNTIL
        if (recorded := (await run.read()).get(key)) is not None:
            return read_detail(recorded[0].detail).until
        until = await self._clock.after(seconds)
        record = StepRecord(call.name, b"", encode(Detail(until - seconds, until=until, delay_s=seconds)))
        if may_suspend and seconds > _SHORT_S:
            put = await run.put(key, record)  # One commit both records and suspends.
            await run.move(put, status=Status.DUE, due=until, owner="", takeovers=0)
            raise Left
        if seconds:
            await run.write(key, record)
        return until

    async def signal(self, call: WaitCall) -> StepRecord:
        """Take the oldest signal of a kind from the mailbox, or wait until one arrives or time runs out."""
        run, key, order = self._run, self._run.key_of(call), self._player.order
        until = self._clock.time() + FOREVER_S
        if call.timeout_s is not None:
            until = await self.deadline(call, call.timeout_s)
        leaves = min(until, self._clock.time() + _SHORT_S)
        while True:
            number = order.number(call.position)  # So a signal that is there wins over a sleep that is over.
            mail, unchanged = await run.mailbox()
            first = next((signal for signal in mail if signal[0] == call.signal.name), None)
            if first is None and (call.timeout_s is None or await self._clock.now() < until):
                order.drop(call.position)
                if not await self._linger(unchanged, leaves):
                    await self._idle(call.position, _Wait(until, call.signal.name))
                continue
            await self._player.take_turn(call)  # So it cannot take the signal, and then lose in `first`.
            value, taking = b"", Commit()
            if first is not None:
                mail.remove(first)
                value = run.runs.payload_hook.decode(first[1])
                taking = Commit((Put(unchanged.key, encode(mail)),)) if mail else Commit((), (unchanged.key,))
            detail = Detail(self._clock.time(), number=number)
            record = StepRecord(call.name, value, encode(detail))
            checks = (*run.journal.conditions(key).checks, unchanged)
            recording = Commit((await run.put(key, record),), (), checks)
            if await run.claim.insist(joined(recording, taking)) is not None:
                run.journal.add(key, record)
                return record
            await run.check_owned()  # Still ours, so another signal has arrived.

    async def _linger(self, mailbox: Check, until: float) -> bool:
        """Wait in memory if a replay would be costly; return whether the mailbox has changed in time."""
        run, workload = self._run, self._workload
        if len(run.journal.keys) < _LONG_JOURNAL or not workload.may_linger or self._clock.time() >= until:
            return False

        async def pause() -> None:
            while not self._player.halted and (left_s := until - await self._clock.now()) > 0:
                await self.pause(min(_POLL_S, left_s))

        tasks = asyncio.create_task(_changed(run.runs.store, mailbox)), asyncio.create_task(pause())
        workload.lingering += 1
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            return tasks[0] in done and tasks[0].result()
        finally:
            workload.lingering -= 1
            await cancel_and_wait(tasks)

    async def child(self, call: StepCall, waiting: Coro[T]) -> T:
        """Wait for a child. Parents leave a crowded node, or there would be no room for their children."""
        task = asyncio.create_task(waiting)
        try:
            while not (await asyncio.wait([task], timeout=POLL_S))[0]:
                self._open.pop(call.position, None)
                if self._workload.is_crowded:
                    now = await self._clock.now()
                    away_s = min(max(2 * _SHORT_S, (now - self._run.head.began) / 10), _MAX_EVICTION_S)
                    self._open[call.position] = _Wait(now + away_s)
                self._leave_if_idle()
            return task.result()
        finally:
            self._open.pop(call.position, None)
            if not task.done():
                await cancel_and_wait([task])

    async def pause(self, seconds: float) -> None:
        """Wait in memory, or raise `Left` if the node is shutting down."""
        if self._workload.leaving:
            raise Left
        try:
            await self._run.runs.runtime.ports.clock.sleep(seconds)  # `run_workflow` jumps over this.
        except asyncio.CancelledError:
            if is_cancelled():
                raise

    async def suspend(self) -> None:
        """If the run was left because it only waits, record what wakes it. Any node may then continue it."""
        run, signals = self._run, tuple(sorted({wait.signal for wait in self._suspended if wait.signal}))
        while self._suspended:
            due = min(wait.until for wait in self._suspended)
            head = msgspec.structs.replace(
                run.head, status=Status.DUE, due=due, owner="", signals=signals, takeovers=0
            )
            mail, unchanged = await run.mailbox()
            if any(name in signals for name, _ in mail):
                head = head.released(self._clock.time())
            if await run.replace(head, Commit(checks=(unchanged,))):
                return
            await run.check_owned()

    async def _idle(self, position: str, wait: _Wait) -> None:
        """Wait for a moment, or raise `Left` if the whole run has nothing to do."""
        self._open[position] = wait
        try:
            self._leave_if_idle()
            await self.pause(max(0.0, min(_POLL_S, wait.until - self._clock.time())))
        finally:
            del self._open[position]
        if self._suspended:
            raise Left

    def _leave_if_idle(self) -> None:
        waits = self._open.values()
        if not self._suspended and len(waits) == self._player.branches:
            first = min(waits)
            if first.until - self._clock.time() > _SHORT_S or (first.signal and len(waits) == 1):
                self._suspended = tuple(waits)
        if self._suspended or self._player.halted:
            raise Left


async def _changed(store: Store, check: Check) -> bool:
    """Return True once a key has another version, or False if the engine ends the watch."""
    with suppress(CoterieError):
        async with aclosing(store.watch(check.key)) as batches:
            async for batch in batches:
                if batch.changes or batch.snapshot:
                    version = batch.changes[-1].version if batch.changes else ABSENT
                    if version != check.version:
                        return True
    return False
