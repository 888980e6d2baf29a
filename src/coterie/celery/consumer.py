"""Passes each run's message to Celery for execution, and ends or retries the run by the outcome."""

import itertools
import math
from functools import partial
from typing import Any, Protocol

from celery import states
from msgspec.structs import replace

from coterie._core.concurrency.synchronous.plain import in_thread
from coterie._core.kernel.runtime import Runtime
from coterie._core.runs import transitions
from coterie._core.runs.causes import FailedAttempt
from coterie._core.runs.client import Runs
from coterie._core.runs.exceptions import RunSuspended
from coterie._core.runs.state import FOREVER_S, RunRecord
from coterie._core.runs.writer import RunWriter
from coterie._core.tasks.steps import step_here
from coterie._core.telemetry.logs import redact
from coterie.errors import Cancelled, FinalError, RemoteError

from .control import Revocations
from .execution import may_run_twice, report_lost, report_revoked
from .link import Began, Deliver, Finished, TaskOutcome, Ticket
from .messages import CeleryMessage
from .receipts import receipts_prefix


class Executor(Protocol):
    """Executes Celery tasks for a node: in a Celery worker or, in tests, on threads."""

    async def execute(
        self, delivery: Deliver, writer: RunWriter, *, at_most_once: bool, limit_s: float
    ) -> TaskOutcome | None:
        """Return the outcome of a task, or None if the worker has died during the task.

        `limit_s` is the time limit that Celery enforces.
        """
        ...

    async def last_receipt(self, ticket: Ticket) -> Began | Finished | None:
        """Return the record that an interrupted task had begun or finished, or None if there is none."""
        ...


class Consumer:
    """Handles the runs of all Celery tasks on one node."""

    executor: Executor
    """Executes the tasks. Unset on a node that runs no Celery tasks and only reports cancelled ones."""

    def __init__(self, runtime: Runtime, celery: Any, revocations: Revocations) -> None:
        self._runtime = runtime
        self._celery = celery
        self._revocations = revocations
        self._tags = itertools.count()

    def _delivery_of(self, run: RunRecord, message: CeleryMessage) -> Deliver:
        receipts = receipts_prefix(self._runtime.bindings[Runs], run)
        ticket = Ticket(next(self._tags), message.key, run.path, receipts)
        if message.eta is not None and message.eta.timestamp() > run.progress.claimed:
            message = message.without_eta()  # An operator has cut its backoff short.
        if run.progress.retries:
            message = message.without_header("expires")  # An operator wants it to run, however late.
        is_redelivered = run.ownership.claims > run.progress.generation + 1
        return Deliver(ticket, message.queue, message.content, is_redelivered=is_redelivered)

    async def consume(self, message: CeleryMessage) -> str:
        """Return Celery's final state for a message, or raise the error that fails or retries its run."""
        writer = step_here("a Celery task").run.writer
        outcome = await self._outcome_of(message, writer)
        if outcome.retry is not None:
            await _back_off(
                writer, outcome.retry, f"{outcome.error_type}: {outcome.error}", outcome.traceback
            )
            raise RunSuspended
        if outcome.state == states.REVOKED:
            raise Cancelled(outcome.error)
        if outcome.state in {states.SUCCESS, states.IGNORED}:
            return outcome.state
        error = RemoteError(outcome.error, type_name=outcome.error_type, remote_traceback=outcome.traceback)
        if outcome.requeue:
            raise error
        if outcome.state == states.RETRY:  # The retry has started a new run.
            return outcome.state
        raise FinalError(error)

    async def _outcome_of(self, message: CeleryMessage, writer: RunWriter) -> TaskOutcome:
        run = writer.run
        delivery = self._delivery_of(run, message)
        task = self._celery.tasks[message.task]
        at_most_once = not may_run_twice(task)
        if run.ownership.was_interrupted:
            receipt = await writer.retry_outages(partial(self.executor.last_receipt, delivery.ticket))
            if isinstance(receipt, Finished):
                return receipt.outcome
            if receipt is not None and at_most_once:
                return await in_thread(report_lost, self._celery, delivery)
        if await self._revocations.apply_to(message, sent_at=run.request.created):
            delivery = replace(delivery, is_revoked=True)
        limit_s = task.time_limit or task.soft_time_limit or math.inf
        outcome = await self.executor.execute(delivery, writer, at_most_once=at_most_once, limit_s=limit_s)
        if outcome is not None:
            return outcome
        if at_most_once:
            return await in_thread(report_lost, self._celery, delivery)
        return TaskOutcome(error_type="WorkerLostError", error="its worker has stopped", requeue=True)

    async def report_cancelled(self, run: RunRecord, message: CeleryMessage) -> None:
        """Mark the task of a cancelled run as revoked in Celery's result backend."""
        report = partial(report_revoked, was_delivered=run.ownership.was_interrupted)
        await in_thread(report, self._celery, self._delivery_of(run, message))


async def _back_off(writer: RunWriter, retry: CeleryMessage, error: str, traceback: str) -> None:
    """Let a run wait for its next attempt, which executes the message `retry`."""
    arguments = await writer.store_payload(retry.as_arguments(), "the arguments of the retry")
    until = writer.runs.clock.time()
    if retry.eta is not None:
        until = min(max(until, retry.eta.timestamp()), until + FOREVER_S)
    routing = replace(writer.run.routing, queue=retry.queue, priority=retry.priority)
    number = writer.run.progress.generation + 1
    attempt = FailedAttempt(number, writer.runs.clock.time(), redact(error), redact(traceback))

    def wait(run: RunRecord) -> RunRecord:
        run = transitions.with_failed_attempt(run, attempt)
        return transitions.back_off_with_arguments(
            run, until=until, error=error, arguments=arguments, routing=routing
        )

    await writer.next_generation(wait, arguments)
