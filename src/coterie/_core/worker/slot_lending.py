"""Lets a run use the room and the slot of a step that waits for it. Otherwise the two could deadlock."""

import asyncio
import math
from collections.abc import Generator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from weakref import WeakValueDictionary

from ..concurrency.background import Background
from ..errors import Conflict
from ..ports.context import current
from ..runs import transitions
from ..runs.admission import Admission
from ..runs.client import Runs
from ..runs.queues import Queue
from ..runs.ready_queues import Need, ReadyQueue
from ..runs.state import Status, StoredRun
from ..storage.commits import joined
from ..tasks.running_step import RunningStep
from .capacity import Capacity

_RETRY_S = 1.0
"""The interval at which a run retries lending its slot while the loan is not possible."""


class SlotLender:
    """Lends what the calling code holds, for as long as that code waits for another run."""

    def __init__(self, runs: Runs, capacity: Capacity, background: Background) -> None:
        self._runs = runs
        self._capacity = capacity
        self._background = background
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """By lender path, the lock that lets one run at a time borrow the lender's slot."""

    def lenders(self) -> Mapping[str, str]:
        """Return, by queue name, the runs whose slots are unused while the calling step waits."""
        step = current().work
        if not isinstance(step, RunningStep):
            return {}
        return step.run.record.lenders

    def lending(self, awaited: str, *, with_slot: bool) -> AbstractContextManager[object]:
        """Let other runs use the caller's room on this node, and possibly `awaited` its slot in a queue."""
        step = current().work
        if isinstance(step, RunningStep):
            return self._lending_as_step(step, awaited, with_slot=with_slot)
        if self._runs.runtime.threads.serving:
            return self._runs.runtime.threads.lending()
        return nullcontext()

    @contextmanager
    def _lending_as_step(self, step: RunningStep, awaited: str, *, with_slot: bool) -> Generator[None]:
        with (
            self._runs.runtime.threads.lending(),
            self._capacity.lending(step.run.record, awaited),
            ExitStack() as stack,
        ):
            lenders = self.lenders()
            if with_slot and lenders:
                task = self._background.run(
                    "lending a slot in a queue", partial(self._lend, awaited, lenders)
                )
                stack.callback(task.cancel)
            yield

    async def _lend(self, path: str, lenders: Mapping[str, str]) -> None:
        """Let the queued run `path` borrow the concurrency slot of a run that is waiting for its result.

        `lenders` has the waiting runs by queue name. After lending a slot, this runs until cancelled.
        """
        run = await self._runs.read(path)
        queue = self._runs.queues.get(run.routing.queue)
        if queue is None or queue.name not in lenders:
            return
        lender = lenders[queue.name]
        lock = self._locks.setdefault(lender, asyncio.Lock())
        while True:
            with suppress(Conflict):
                async with lock:
                    stored = await self._runs.find(path)
                    if stored.run.outcome.cause is not None or stored.run.ownership.lender:
                        return
                    if await self._try_to_lend(queue, lender, stored):
                        await asyncio.Event().wait()  # Hold the lock until the borrower ends.
            # Keep checking even if the run has its own slot, because it may release that slot for a backoff.
            await self._runs.clock.wait(asyncio.Event(), _RETRY_S, due_at=math.inf)

    async def _try_to_lend(self, queue: Queue, lender: str, stored: StoredRun) -> bool:
        runs = self._runs
        if stored.run.status is not Status.QUEUED or ReadyQueue.of(stored.run).need is not Need.SLOT:
            return False
        admission = Admission(runs, runs.queue_in_force(queue.name))
        await admission.read(runs.clock.time(), for_a_loan=True)
        if not await admission.may_lend(lender, stored.run):
            return False
        borrower = transitions.borrow_slot(stored.run, lender=lender)
        change = runs.storage.change(stored.run, stored.version, borrower)
        await runs.store.commit(joined(change, await admission.grant_to([stored.run])))
        runs.hints.announce(borrower)
        return True
