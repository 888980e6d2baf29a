"""What becomes of events whose delivery has failed: a retry, a smaller batch, or a dead letter."""

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from functools import partial

from msgspec.structs import replace

from coterie._core.effects.outages import is_outage, retry_during_outage
from coterie._core.effects.pages import Tries
from coterie._core.effects.stalls import stall_after
from coterie._core.effects.supervisor import Again, Failed
from coterie._core.kernel.runtime import Runtime
from coterie._core.telemetry.logs import unexpected
from coterie._core.telemetry.secrets import conceal_inputs
from coterie.errors import Conflict, Overloaded, TooLarge

from ..events import journal_of
from .checkpoints import EventExecution
from .delivery import Deliverer, HandlerTask, Refused
from .handling import SplitBatch, Undecodable
from .progress import KeyQueue, events_of
from .shared_commits import Rerun

_log = logging.getLogger("coterie.topics")

_HOLD_S = 300.0
"""The retry delay for an event whose handler diverged or crashed its nodes, if dead letters are disabled."""


def _is_transient(error: BaseException) -> bool:
    return is_outage(error) or type(error) in {Conflict, SplitBatch}


class FailureHandler:
    """Applies a subscription's retry policy in one partition. It calls `dispatch` when events are ready."""

    def __init__(self, runtime: Runtime, deliverer: Deliverer, dispatch: Callable[[], None]) -> None:
        self.held_slots: int = 0
        """How many concurrency slots are held by events that wait for an outage to end."""
        self._deliverer = deliverer
        self._handler = deliverer.handler
        self._subscription = deliverer.handler.subscription
        self._checkpoint = deliverer.checkpoint
        self._partition = deliverer.checkpoint.owner.partition
        self._progress = deliverer.progress
        self._shared = deliverer.shared
        self._supervisor = runtime.supervisor
        self._clock = runtime.ports.clock
        self._random = runtime.ports.entropy.random
        self._dispatch = dispatch

    async def recover(self, task: HandlerTask, error: BaseException) -> None:
        """Handle a failed attempt: retry its events, split their batch, or dead-letter them."""
        queue = task.queue
        scope = task.scope
        task.queue = None
        if queue is None or scope is None:
            raise error
        if scope.built is not None:
            scope.built.has_exited = True
        queues = task.batch or {queue: 1}
        events = scope.events
        decode = self._subscription.topic._decode
        conceal_inputs(error, *(partial(decode, each.record) for each in events))
        rerun = isinstance(error, Rerun)
        if self._shared is not None and not rerun:
            await self._shared.flushed()
            rerun = queue.events[0] is not events[0]  # An earlier event of the key has not committed.
        if await self._checkpoint.resolve(events, error):
            self._deliverer.mark_done(queues)
            return
        if rerun or self._reduce_batch_size(len(events), error):
            self._release(queues)
            return
        self._progress.begun.add(events[-1].offset)
        await self._retry_or_give_up(queues, scope, error)

    async def _retry_or_give_up(
        self, queues: Mapping[KeyQueue, int], scope: EventExecution, error: BaseException
    ) -> None:
        """Apply the retry policy to a failed attempt. A batch without effects is retried event by event."""
        queue = next(iter(queues))
        if isinstance(error, Refused):
            verdict = error.verdict
        else:
            verdict = await self._decide_retry(queue, scope, error)
        execution = scope.open()
        if queue.batch is not None and queue.batch.is_whole and not execution.has_effects:
            await self._split_batch(queues)
        is_indivisible = len(scope.events) == 1 or queue.batch is not None
        if isinstance(verdict, Again) and (is_indivisible or verdict.tries.outages):
            if verdict.tries.outages and verdict.error is not None:
                self._stall(queue, verdict.error)
            elif self._subscription.dead_letter is not None:
                queue.stall = None
            self._retry(queues, verdict)
        elif isinstance(verdict, Failed) and is_indivisible:
            await self._give_up(queues, verdict, has_effects=execution.has_effects)
        else:
            text = "%s: a batch failed; retrying each event alone: %r"
            _log.warning(text, self._subscription.name, error, exc_info=unexpected(error))
            for each, count in queues.items():
                each.alone = count
            self._release(queues)

    def _stall(self, queue: KeyQueue, error: BaseException) -> None:
        queue.stall = stall_after(self._progress.stall_of(queue), error, self._clock.time())

    def _reduce_batch_size(self, events: int, error: BaseException) -> bool:
        """Reduce the batch size if `error` calls for it, and return whether it does.

        A failing `EventRange` is halved until the bad event is alone.
        """
        if events > 1 and self._subscription._gives == "range" and not _is_transient(error):
            error = SplitBatch(events // 2, is_usual=type(error) is TooLarge)
        if not isinstance(error, SplitBatch):
            return False
        self._deliverer.reduce_batch_size(error)
        return True

    async def _split_batch(self, queues: Iterable[KeyQueue]) -> None:
        """Split a batch into single events again, since it has had no effect after all."""
        for queue in queues:
            queue.batch = None
        await retry_during_outage(partial(self._checkpoint.write, self._progress), self._random)

    async def _decide_retry(
        self, queue: KeyQueue, scope: EventExecution, error: BaseException
    ) -> Again | Failed:
        if type(error) is Conflict and self._subscription._gives == "range":
            error = Overloaded(error.message)  # A view must not lose an event to contention.
        policy = self._subscription.retry
        if len(scope.events) > 1 and queue.batch is None:  # Each event gets its own attempts.
            policy = replace(policy, attempts=1)
        gives_up = self._subscription.dead_letter is not None
        return await self._supervisor.judge(
            scope.open(),
            error,
            policy,
            after=queue.after,
            is_final=lambda each: gives_up and isinstance(each, Undecodable),
        )

    def _retry(self, queues: Mapping[KeyQueue, int], verdict: Again) -> None:
        """Schedule a retry of failed events after the backoff.

        During an outage the events keep their concurrency slot meanwhile, which slows the consumer down.
        """
        queue = next(iter(queues))
        slots = 1 if verdict.tries.outages else 0

        def retry() -> None:
            self.held_slots -= slots
            self._release(queues)

        failed = queues if queue.batch else (queue,)
        for each in failed:
            self._progress.fail(each)
        queue.after = verdict
        queue.failures = verdict.tries.failures
        if slots and not self.held_slots:  # Only the first waiting event is logged.
            _log.warning("%s is waiting for an outage to end: %r", self._subscription.name, verdict.error)
        elif not slots and verdict.error is not None:
            self._handler.failed(self._partition, queue.events[0], verdict)
        self.held_slots += slots
        asyncio.get_running_loop().call_later(verdict.pause_s, retry)

    async def _give_up(self, queues: Mapping[KeyQueue, int], verdict: Failed, *, has_effects: bool) -> None:
        """Dead-letter events. If dead letters are disabled, keep retrying them, which blocks their keys."""
        events = events_of(queues)
        batch = next(iter(queues)).batch
        tries = verdict.tries
        error = verdict.error
        if self._subscription.dead_letter is None:
            self._stall(next(iter(queues)), error)
            self._retry(queues, Again(_HOLD_S, Tries(max(1, tries.failures))))
            text = "%s: the event at offset %d cannot be handled: %s"
            _log.error(text, self._subscription.name, events[0].offset, error)
            return
        offset = journal_of(events[-1])
        has_journal = batch is not None or has_effects or offset != events[-1].offset
        journal = offset if has_journal else None
        if batch is not None:
            await retry_during_outage(
                partial(self._checkpoint.parked(offset).keep_batch, events), self._random
            )
        where = self._partition
        attempts = tries.failures + tries.deaths
        for event in events:
            self._handler.count("failed")
            commit = partial(self._checkpoint.commit_done, event, journal)
            give_up = partial(self._handler.give_up, where, event, attempts, error, commit, journal=journal)
            await retry_during_outage(give_up, self._random)  # The dead-letter outbox may be full.
        for queue, count in queues.items():
            self._progress.fail(queue)
            for _ in range(count):
                self._progress.done(queue)
        self._release(queues)

    def _release(self, queues: Iterable[KeyQueue]) -> None:
        for queue in queues:
            self._progress.release(queue)
        self._dispatch()
