"""`Player`: executes the calls of a body that have no record yet, and gives it the records in `Order`."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import NoReturn

from ...kernel import StepRecord
from ...kernel.claims import Lost
from ...ports.background import cancel_and_wait
from .body import Ended, Unclosed
from .order import Order
from .playback import Playback
from .records import read_detail
from .steps import Coro, Recorded

__all__ = ["Left", "Player"]


class Left(Exception):
    """The run continues later, or on another node."""


class Player:
    """Plays a body from where its records end. A subclass says how to execute and to interrupt a call."""

    def __init__(self) -> None:
        self.order: Order = Order()
        self.branches: int = 1
        """How many calls the body waits for."""
        self._tasks: dict[str, asyncio.Task[StepRecord]] = {}
        """What will return the record of each open call, by position."""
        self._interrupted: dict[str, asyncio.Task[StepRecord] | None] = {}
        """The open calls that are being interrupted, each with the task that it had before."""
        self._halts: list[BaseException] = []

    @property
    def halted(self) -> bool:
        """Whether a branch has found that the run cannot continue here."""
        return bool(self._halts)

    @property
    def is_alone(self) -> bool:
        """Whether the body waits for one call, and nothing happens before it gets the record of that."""
        return self.branches == 1 and not self._tasks

    def act(self, call: Recorded, *, unsure: bool) -> Coro[StepRecord]:
        """Execute a call and return its record. If `unsure`, an earlier owner may have begun it."""
        raise NotImplementedError

    def interrupt(self, call: Recorded, *, unsure: bool) -> Coro[StepRecord]:
        """Record that a call was interrupted, and return its record. If `unsure`, it may have begun."""
        raise NotImplementedError

    async def prepare(self, calls: list[Recorded]) -> None:
        """Before some calls begin, store the record that `act` may have left unstored while `is_alone`."""
        raise NotImplementedError

    async def take_turn(self, call: Recorded) -> None:
        """Wait until the body has got all earlier records. Then nothing can interrupt the call any more."""
        self.order.number(call.position)
        while self.order.next != call.position:
            if self.halted:
                raise Left
            await self.order.changed()

    async def play(self, playback: Playback, *, adopted: bool) -> Ended:
        """Play a body to its end.

        Raises `Stuck` at a divergence or a mistake. A cancel goes on after any mistake but `Unclosed`.
        """
        if playback.divergence is not None:
            raise playback.divergence
        branches, unsure = playback.branches, adopted
        self.order = Order(playback.last)
        try:
            while True:
                mistake = branches.mistake
                if mistake is not None and (isinstance(mistake, Unclosed) or not branches.cancelled):
                    self._halts.append(mistake)
                    await self._halt()
                if branches.ended is not None:
                    return branches.ended
                self.branches, calls = len(branches), branches.take_changes()
                await self.prepare(calls)
                if self.is_alone:  # The usual case needs no task.
                    call = calls[0]
                    record = await (self.interrupt if branches.is_doomed(call) else self.act)(
                        call, unsure=unsure
                    )
                else:
                    for call in calls:
                        self._start(call, doomed=branches.is_doomed(call), unsure=unsure)
                    position, record = await self._next()
                    call = branches[position]
                self.order.drop(call.position)
                playback.deliver(call, record, read_detail(record.detail))
                unsure = False  # What follows a new record is new.
        finally:
            if self._tasks:
                await cancel_and_wait([*self._tasks.values(), *filter(None, self._interrupted.values())])

    def _start(self, call: Recorded, *, doomed: bool, unsure: bool) -> None:
        """Begin a call, or interrupt it, unless that has happened already."""
        position, acting = call.position, self._tasks.get(call.position)
        if doomed and position not in self._interrupted:
            self._interrupted[position] = acting
            if acting is not None:
                acting.cancel()
            work = self._interrupt_after(acting, call, unsure=unsure)
        elif acting is None:
            work = self.act(call, unsure=unsure)
        else:
            return
        task = self._tasks[position] = asyncio.create_task(work)
        task.add_done_callback(partial(self._finished, position))

    async def _interrupt_after(
        self, acting: asyncio.Task[StepRecord] | None, call: Recorded, *, unsure: bool
    ) -> StepRecord:
        if acting is not None:
            await asyncio.wait([acting])
            if not acting.cancelled() and acting.exception() is None:  # It has ended after all.
                return acting.result()
        return await self.interrupt(call, unsure=unsure or acting is not None)

    def _finished(self, position: str, task: asyncio.Task[StepRecord]) -> None:
        if self._tasks.get(position) is task:
            if (error := asyncio.CancelledError() if task.cancelled() else task.exception()) is None:
                self.order.number(position)  # It has one, unless it has found its record in the journal.
            else:
                self._halts.append(error)
            self.order.notify()

    async def _next(self) -> tuple[str, StepRecord]:
        """Wait for the record whose turn it is, and return it with its position."""
        while not self.halted:
            position = self.order.next
            task = self._tasks.get(position)
            if task is not None and task.done() and not task.cancelled() and task.exception() is None:
                self._interrupted.pop(position, None)
                return position, self._tasks.pop(position).result()
            await self.order.changed()
        return await self._halt()

    async def _halt(self) -> NoReturn:
        """Let the steps in progress end, and raise the most serious reason why the run cannot continue."""
        self.order.notify()
        if self._tasks and not isinstance(self._halts[0], Lost):
            await asyncio.wait(self._tasks.values())
        raise min(self._halts, key=lambda error: (not isinstance(error, Lost), isinstance(error, Left)))
