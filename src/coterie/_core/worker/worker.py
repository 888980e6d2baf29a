"""Claims runs for one node, starts working on them, and hands them over when the node shuts down.

A node that starts a run begins it immediately if the node has room. Every other run waits in a ready queue
until a `Dispatcher` claims it. The `Requeuer` moves runs to the ready queues when their timers fire or their
owners are gone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Collection, Mapping, Sequence
from contextlib import nullcontext, suppress
from contextvars import copy_context
from functools import partial
from typing import Any, TypeVar
from weakref import WeakValueDictionary

from msgspec.structs import replace

from ..concurrency.background import Background, cancel_and_wait
from ..effects import OUTAGES, PLAIN, Step
from ..errors import Conflict, CoterieError, Outcome, TimedOut, Unavailable, outcome_of
from ..kernel.runtime import Runtime
from ..maps.draft import Draft
from ..ports.context import current
from ..ports.store import ABSENT, Commit, Put
from ..replay.commands import Coro, RunningStep
from ..replay.definition import WorkflowDefinition
from ..runs.client import RUN_CHANGED, RUN_READY, TIMER_SET, Start, lenders_here
from ..runs.payloads import INLINE_BYTES
from ..runs.state import Cause, RunHead, Status, read_head
from ..storage.commits import joined
from ..tasks.task import Task
from ..telemetry import Counter, Meter, WorkKind
from .capacity import MAX_RUNS, PACE
from .fetcher import Dispatcher
from .node_runs import NodeRuns
from .queue_limits import Slots
from .rescuer import Requeuer
from .step_executor import Run, TaskRun
from .workflow_executor import WorkflowRun

__all__ = ["RUNS", "Runner"]

T = TypeVar("T")

RUNS: WorkKind = WorkKind(
    name="workflow",
    title="Runs",
    labels=("workflow",),
    count=("coterie_workflows_total", "Runs that ended or were parked on the node."),
    errors=("coterie_workflow_errors_total", "Runs that failed or were parked."),
    duration=("coterie_workflow_duration_seconds", "Time from a run's start to its end."),
    buckets_s=(0.01, 0.03, 0.1, 0.3, 1, 3, 10, 30, 100, 300, 1200, 3600, 21_600, 86_400, 604_800, 2_592_000),
)

_CLAIM_WAIT_S = 10.0
"""How long a node that is shutting down waits for the responses to its claims."""
_LEND_RETRY_S = 1.0
"""The interval at which a run retries lending its slot while the loan is not possible."""


class Runner(NodeRuns):
    """Extends `Runs` with the execution of runs on this node."""

    def __init__(self, runtime: Runtime, workflows: Mapping[str, WorkflowDefinition[..., Any]]) -> None:
        super().__init__(runtime, workflows)
        self.events: Counter = Counter(
            "coterie_workflow_events_total",
            "Runs of workflows: started, adopted, and how they ended.",
            ("workflow", "event"),
        )
        self.meters: dict[str, Meter] = {name: Meter(RUNS) for name in workflows}
        self._dispatcher = Dispatcher(self)
        self._requeuer = Requeuer(self)
        self._background = Background(self.entropy.random)
        self._dispatching = Background(self.entropy.random)
        """Runs the dispatcher, which a shutdown stops last."""
        self._claim_ended = asyncio.Event()
        self._context = copy_context()
        """The context in which runs begin.

        A run that begins immediately must not see its caller's variables.
        """
        self._loan_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """By lender path, the lock that lets one run at a time borrow the lender's slot."""
        self._retired: list[Run] = []
        """The runs that this node has to hand over, because it is shutting down."""
        self._has_recorded_shutdown = False

    # Runs that are started on this node.

    async def start(self, start: Start, step: Step = PLAIN) -> str:
        """Like `Runs.start`, but if possible the run begins in memory, and its first commit creates it."""
        options = start.options
        is_plain = step is PLAIN and start.message is None and len(start.arguments) <= INLINE_BYTES
        if is_plain and not options.debounce_s and options.queue is None:
            head = self._claimed_at_start(await self.new_head(start))
            if (
                head.status is Status.RUNNING
                and (path := head.path) not in self.runs
                and path not in self.claiming
            ):
                self.workload.count(needs := self.workload.needs(head), 1)
                run = self._begin(head, ABSENT, needs, adopted=False)
                run.created, run.must_save = asyncio.get_running_loop().create_future(), not start.awaited
                if await run.created:
                    self._started(head)
                    self.announce(head)
                    return head.id
        return await super().start(start, step)

    def _claimed_at_start(self, head: RunHead) -> RunHead:
        begins = head.ready and not head.queue and self.workload.serves("") and self.workload.fits(head)
        return self.owned(head) if begins and not 0 < head.expires <= head.created else head

    async def _commit_start(self, draft: Draft, step: Step, head: RunHead) -> bool:
        claimed = head.status is Status.RUNNING and self.keys.head(head.path) in draft.puts
        return await self._claim(self.commit(draft, step, head.id.encode()), [head] if claimed else [])

    def _started(self, head: RunHead) -> None:
        self.events.add((head.workflow, "started"))

    # Waiting for runs.

    async def _settled(self, path: str) -> RunHead:
        lending = None
        if lenders := lenders_here():
            lending = self._background.run("lending a slot in a queue", partial(self._lend, path, lenders))
        try:
            if (run := self.runs.get(path)) is not None:
                await run.over.wait()
                if run.head.is_settled:
                    return run.head
            return await super()._settled(path)
        finally:
            if lending is not None:
                lending.cancel()

    def _lending(self, waiting: Coro[T]) -> Coro[T]:
        work = current().work
        if isinstance(work, RunningStep) or self.runtime.threads.serving:
            return self._while_lending(work, waiting)
        return waiting

    async def _while_lending(self, work: object, waiting: Coro[T]) -> T:
        slot = self.workload.lending(work.run.head) if isinstance(work, RunningStep) else nullcontext()
        with self.runtime.threads.lending(), slot:
            return await waiting

    async def _lend(self, path: str, lenders: Mapping[str, str]) -> None:
        """Lend the caller's slot to the run `path` if it waits in the same queue. Runs until cancelled."""
        queue = self.queues.get((await self.read(path)).queue)
        if queue is None or (lender := lenders.get(queue.name)) is None:
            return
        slots, turn = Slots(self.store, self.keys, queue), self._loan_locks.setdefault(lender, asyncio.Lock())
        while True:
            with suppress(Conflict):
                async with turn:
                    head, version = await self.find(path)
                    if head.cause is not None or head.has_borrowed:
                        return
                    is_queued = head.ready and head.ready_queue == queue.name
                    if is_queued and (loan := await slots.lend(self.clock.time(), lender, head, version)):
                        await self.store.commit(loan)
                        self.announce(replace(head, slot=lender))
                        await asyncio.Event().wait()  # Hold the lock until the borrower ends.
            # Keep checking even if the run has its own slot, because it may release that slot for a backoff.
            await asyncio.sleep(_LEND_RETRY_S)

    # Notifying nodes of work.

    def _offer_run(self, head: RunHead) -> None:
        if head.queue:
            self.share(head.ready_queue, head.workflow)
        else:
            self._dispatcher.schedule_check(head.ready_queue)
            if not (head.workflow in self.workflows and self.workload.room_in(head.ready_queue) > 0):
                self.notify(head.ready_queue, head.workflow)

    def share(self, ready_queue: str, workflow: str = "") -> None:
        """Offer a ready queue to all nodes. A random node checks it first, which spreads the load."""
        if self.workload.leaving:
            self.notify(ready_queue, workflow)
            return
        first = self.runtime.id
        takers = self.takers(ready_queue, workflow)
        if any(id_ != self.runtime.id for id_ in takers):
            first = self._send_ready_hint(ready_queue, workflow, takers)
        self._dispatcher.check_in_turn(ready_queue, workflow, first)
        if ready_queue in self.queues:  # A free slot must not stay unused while the hint is on its way.
            self._dispatcher.check_later(ready_queue)

    def _wake_timekeeper(self) -> None:
        if self.timekeeping.is_mine and not self.workload.leaving:
            self.check_timers()
        else:
            super()._wake_timekeeper()

    def check_timers(self) -> None:
        """Look for due timers now."""
        self._requeuer.wake_timer_loop()

    def notify_owner(self, head: RunHead) -> None:
        if head.owner == self.runtime.id:
            self._on_run_changed(head.path, head.owner)
        else:
            super().notify_owner(head)

    def _on_run_ready(self, subject: str, first: str) -> None:
        ready_queue, _, workflow = subject.partition("/")
        self._dispatcher.check_in_turn(ready_queue, workflow, first)

    def _on_timer_set(self, _subject: str, keeper: str) -> None:
        if keeper == self.runtime.id:
            self.check_timers()

    def _on_run_changed(self, path: str, owner: str) -> None:
        if owner == self.runtime.id:
            self._background.run("reading a run that has changed", partial(self.refresh, path))

    # The lifecycle of the node.

    def prepare(self) -> None:
        """Register the handlers through which other nodes notify this node of work."""
        inbox = self.runtime.inbox
        inbox.on_hint(RUN_READY, self._on_run_ready)
        inbox.on_hint(TIMER_SET, self._on_timer_set)
        inbox.on_hint(RUN_CHANGED, self._on_run_changed)
        PACE.answer(self.runtime, self.workload.pace)
        self.workload.on_slot_free = self._dispatcher.wake
        self._membership.followers.append(self._requeuer.note_event)

    def run(self) -> None:
        """Start the background loops that find work."""
        self._context = copy_context()  # A lifespan may have set context variables.
        self._dispatching.run("runs that are ready", self._dispatcher.run)
        self._background.run("the timers of runs", self._requeuer.fire_timers)
        self._background.run("runs without a node", self._requeuer.release_orphans)

    async def retire(self) -> None:
        """Stop claiming runs. Steps in progress may finish; runs that are only waiting are stopped."""
        self.workload.leaving = True
        self._retired += self.runs.values()
        for run in self._retired:
            if run.is_saved and not run.busy:
                run.task.cancel()
        await self._background.stop()
        # A cancelled claim may still commit, and the next node would have to assume that the run had begun.
        with suppress(TimeoutError):
            async with asyncio.timeout(_CLAIM_WAIT_S):
                while self.claiming:
                    self._claim_ended.clear()
                    await self._claim_ended.wait()
        await self._dispatching.stop()

    async def drain(self, timeout_s: float) -> None:
        """Wait for the steps in progress, and hand each run over as soon as its step has ended."""
        busy = [run for run in self._retired if run.busy]
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await asyncio.gather(
                    self._record_shutdown(busy),
                    self._requeuer.release_unused_claims(),
                    *map(self._release, self._retired),
                )

    async def _release(self, run: Run) -> None:
        """Release a run to other nodes. Unlike a takeover from a dead node, this counts as no crash."""
        await run.over.wait()
        if (head := run.stored) is not None and head.status is Status.RUNNING:
            released = replace(head.released(head.began), is_orphaned=head.is_orphaned)
            commit = self.keys.change(head, run.version, released)
            with suppress(CoterieError):  # On failure, another node takes over after this node has left.
                try:
                    await run.retry_outages(partial(self.store.commit, commit))
                except Conflict:  # The run may have been cancelled.
                    await self._requeuer.release_own(run.path)
                else:
                    self.announce(released)

    async def _record_shutdown(self, runs: Collection[Run]) -> None:
        """Record that this node was told to stop, so that a takeover of its runs counts as no crash.

        This happens before waiting for the steps, because the process may be killed during that wait. The
        runs cannot simply be released: a thread cannot be stopped, and no other node may work on a run while
        its thread is still running.
        """
        if runs and not self._has_recorded_shutdown:
            with suppress(CoterieError):
                put = Put(self.keys.shutdown(self.runtime.id), b"", await self.retention.lease())
                await self.store.commit(Commit((put,)))
                self._has_recorded_shutdown = True

    async def leave(self) -> None:
        """Stop all runs. Other nodes take them over as soon as this one has left the cluster."""
        unfinished = tuple(self.runs.values())
        await self.close()
        await self._record_shutdown(unfinished)
        if unfinished or self._requeuer.may_own_runs:
            await self._membership.membership.record_death(self.runtime.id)

    async def close(self) -> None:
        """Stop all runs without writing to the Store. Idempotent."""
        self.workload.leaving = True
        await self._dispatching.stop()
        await self._background.stop()
        await cancel_and_wait([run.task for run in self.runs.values()])

    # Claiming runs.

    def owned(self, head: RunHead) -> RunHead:
        """Return the head of a ready run with this node as its owner, and with a slot in its queue."""
        return replace(
            head,
            status=Status.RUNNING,
            owner=self.runtime.id,
            node=self.runtime.name,
            claims=head.claims + 1,
            began=head.began or self.clock.time(),
            slot=self.keys.slot(head) if head.queue and head.needs_slot else head.slot,
            due=0,
            ready=False,
            not_started=head.not_started and head.cause is not None,
        )

    async def take(self, found: Sequence[tuple[RunHead, int]], also: Commit | None = None) -> None:
        """Claim ready runs in one commit with `also`. Raises `Conflict` if a head's version has changed."""
        heads = [self.owned(head) for head, _ in found]
        commits = [self.keys.change(*before, head) for before, head in zip(found, heads, strict=True)]
        adopted = {head.path for head, _ in found if not head.is_new}
        await self._claim(
            self.store.commit(joined(*commits, also) if also else joined(*commits)), heads, adopted
        )
        for head in heads:
            self.events.add((head.workflow, "adopted"))

    async def _claim(
        self, committing: Awaitable[int | None], heads: Sequence[RunHead], adopted: Collection[str] = ()
    ) -> bool:
        """Await the commit of `heads`, which name this node as their owner, and start working on them.

        `adopted` has the paths of the runs that may have stored state to recover. Returns False if
        `committing` returns no revision.
        """
        needs = {head.path: self.workload.needs(head) for head in heads}
        self.claiming.update(needs)
        for each in needs.values():
            self.workload.count(each, 1)
        version = None
        try:
            version = await committing
        except BaseException as error:
            if outcome_of(error) is Outcome.UNKNOWN:
                for head in heads:
                    self._requeuer.check(head.path, unused_claim=head.claims)
            raise
        finally:
            self.claiming.difference_update(needs)
            self._claim_ended.set()
            self._requeuer.note_work()
            if version is None:
                for each in needs.values():
                    self.workload.count(each, -1)
        if version is None:
            return False
        for head, (path, taken) in zip(heads, needs.items(), strict=True):
            if (other := self.runs.get(path)) is not None:  # Two claims overlapped. The later claim wins.
                if other.version > version:
                    self.workload.count(taken, -1)
                    continue
                other.task.cancel()
            self._begin(head, version, taken, adopted=path in adopted)
        return True

    def _begin(self, head: RunHead, version: int, taken: Sequence[str], *, adopted: bool) -> Run:
        """Start working on a run. When it stops, it frees its room in the pool and queue in `taken`."""
        workflow = self.workflows[head.workflow].of(head)
        kind = TaskRun if isinstance(workflow, Task) else WorkflowRun
        run = self._context.run(kind, self, self.workload, workflow, head, version, adopted=adopted)
        self.runs[run.path] = run
        if self.workload.leaving:
            # The claim was in flight when the shutdown began. The run will execute no step.
            self._retired.append(run)
        run.task.add_done_callback(partial(self._on_run_stopped, run, taken), context=self._context)
        return run

    def _on_run_stopped(self, run: Run, taken: Sequence[str], _task: object) -> None:
        head = run.head
        run.over.set()
        self._requeuer.note_work()
        self.workload.count(taken, -1)
        if self.runs.get(run.path) is run:
            del self.runs[run.path]
        if run.created is not None and not run.created.done():
            if run.is_in_doubt and self.workload.leaving:
                run.created.set_exception(Unavailable("the node is stopping"))
            else:
                run.created.set_result(False)
        if (news := self._pollers.get(run.path)) is not None:
            news.set()
        if head.status is Status.RUNNING:  # The run stopped, but the Store may still name this node.
            self._requeuer.check(run.path)
            return
        self.events.add((head.workflow, str(head.status)))
        self._measure(head, run.last_failure)
        if head.queue:
            self.share(head.queue)
        if head.status is Status.DUE:
            self.announce(head)
        if len(self.runs) == MAX_RUNS - 1:
            self._dispatcher.wake()

    def _measure(self, head: RunHead, last_failure: Cause | None) -> None:
        meter = self.meters[head.workflow]
        meter.count += head.status is not Status.DUE
        meter.errors += head.status in {Status.FAILED, Status.PARKED}
        if head.status is Status.FAILED and head.cause and not self.errors.declares(head.cause.code):
            self._note_failure(RUNS.name, head, head.cause)
        elif head.chunk is not None and head.chunk.failed and last_failure is not None:
            self._note_failure("batch", head, last_failure)
        if head.ended:  # The duration may compare the wall clocks of two nodes.
            meter.ended(max(0.0, head.ended - head.created))

    def _note_failure(self, kind: str, head: RunHead, cause: Cause) -> None:
        outage = cause.code in {each.code for each in (*OUTAGES, TimedOut)}
        self.runtime.failures.add(kind, head.workflow, self.meters[head.workflow], str(cause), outage=outage)

    async def refresh(self, path: str) -> None:
        """Interrupt a run that this node works on, if another party has changed its head.

        If the change was a cancellation, a step that is not interruptible may finish first.
        """
        if (run := self.runs.get(path)) is None:
            self._requeuer.check(path)
            return
        async with run.writing:
            entry = await self.store.get(run.key)
            if run.stored is None or run.task.done() or run.task.cancelling() or run.head.has_ended:
                return
            if entry is not None:
                head = read_head(entry.value)
                if entry.version == run.version:
                    return
                if head.has_claim_of(run.stored) and (
                    head.cause == run.stored.cause  # The run's own write, whose response was lost.
                    or (not run.is_in_doubt and run.continue_after_cancel(head, entry.version))
                ):
                    return
            run.task.cancel()
