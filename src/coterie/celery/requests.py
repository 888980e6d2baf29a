"""In the worker's main process, follows each task from its delivery until Celery has finished with it.

An acknowledgement is not enough, because Celery usually sends it when a task begins. It has no signal for all
the ways in which a task can end, so the callbacks of each `Request` are wrapped.
"""

from collections import deque
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from billiard.einfo import ExceptionWithTraceback
from celery import signals, states
from celery.exceptions import Terminated, TimeLimitExceeded, WorkerLostError
from celery.worker import state
from kombu.exceptions import DecodeError
from msgspec.structs import replace

from .execution import REVOKED, SUCCESS, TICKET, outcome_of, raw_message, transaction_of
from .link import Began, Deliver, Finished, TaskOutcome, Ticket
from .tracing import Reporter, ticket_in


class _OpenRequest:
    """One delivered message. `finish` is called with its outcome, possibly several times."""

    def __init__(self, ticket: Ticket, finish: Callable[[Ticket, TaskOutcome], None]) -> None:
        self.ticket = ticket
        self.request: Any = None
        self._finish = finish
        self._is_requeued = False

    def follow(self, request: Any) -> None:
        self.request = request
        request.on_reject = self._on_reject
        request.on_success = partial(self._on_result, request.on_success)
        request.on_failure = partial(self._on_failure, request.on_failure)
        request.on_timeout = partial(self._on_timeout, request.on_timeout)

    def _on_reject(self, _logger: object, _errors: object, requeue: bool) -> None:
        self._is_requeued = requeue

    def _on_result(self, original: Callable[..., None], result: Any, **options: object) -> None:
        if not isinstance(result, tuple):  # The task has called `sys.exit()` on a thread.
            self.request.on_failure(result)
            return
        try:
            original(result, **options)  # If the task has failed, this calls `on_failure`.
        except BaseException as error:
            self._finish(self.ticket, outcome_of(error))
            raise
        self._finish(self.ticket, SUCCESS)

    def _on_failure(self, original: Callable[..., None], info: Any, *args: object, **options: object) -> None:
        error = info.exception
        if isinstance(error, ExceptionWithTraceback):
            error = error.exc
        outcome = outcome_of(error, info.traceback)
        was_killed = isinstance(error, (WorkerLostError, Terminated, SystemExit))
        if was_killed and transaction_of(self.request.task) is not None:
            state.task_ready(self.request)  # Celery must not store a failure, because the task runs again.
            self._finish(self.ticket, replace(outcome, requeue=True))
            return
        with self._failing(outcome):
            original(info, *args, **options)

    def _on_timeout(self, original: Callable[..., None], soft: bool, timeout: float) -> None:
        if soft:
            original(soft, timeout)
            return
        with self._failing(outcome_of(TimeLimitExceeded(timeout))):
            original(soft, timeout)

    @contextmanager
    def _failing(self, outcome: TaskOutcome) -> Generator[None]:
        try:
            yield
        finally:
            requeue = self._is_requeued or not self.request.acknowledged
            if outcome.state == states.RETRY:
                requeue = True  # This counts only if the pool's report, with the new message, was lost.
            self._finish(self.ticket, replace(outcome, requeue=requeue))


class OpenRequests:
    """Tracks the tasks that a Celery worker has received and not finished. `slots` is its pool's size."""

    def __init__(self, reporter: Reporter, slots: int) -> None:
        self._reporter = reporter
        self._open: dict[int, _OpenRequest] = {}
        self._finished: deque[Finished] = deque(maxlen=4 * slots + 16)
        """The outcomes of recently finished tasks. They are stored from here if the node dies first."""
        signals.task_received.connect(self._on_received)
        signals.task_rejected.connect(self._on_rejected)
        signals.task_unknown.connect(self._on_rejected)
        signals.task_revoked.connect(self._on_revoked)

    def close(self) -> None:
        """Disconnect from Celery's task signals."""
        signals.task_received.disconnect(self._on_received)
        signals.task_rejected.disconnect(self._on_rejected)
        signals.task_unknown.disconnect(self._on_rejected)
        signals.task_revoked.disconnect(self._on_revoked)

    @property
    def held(self) -> int:
        """How many tasks Celery has not passed on to its pool, as when they wait for a rate limit."""
        return max(0, len(self._open) - len(state.reserved_requests))

    def deliver(self, delivery: Deliver, callback: Callable[[dict[str, Any]], object]) -> None:
        """Pass a message to the callback of Celery's consumer."""
        message = raw_message(delivery)
        message["properties"][TICKET] = tuple(delivery.ticket)
        if delivery.is_revoked:
            state.revoked.add(message["headers"]["id"])
        opened = _OpenRequest(delivery.ticket, self._finish)
        self._open[delivery.ticket.tag] = opened
        callback(message)
        if opened.request is None:
            self._finish(delivery.ticket, outcome_of(DecodeError("see the log of the worker")))

    def _finish(self, ticket: Ticket | None, outcome: TaskOutcome) -> None:
        if ticket is not None and self._open.pop(ticket.tag, None) is not None:
            finished = Finished(ticket, outcome)
            self._finished.append(finished)
            self._reporter.report(finished)

    def _on_received(self, request: Any, **_: object) -> None:
        ticket = ticket_in(request.message.properties)
        if ticket is not None:
            self._open[ticket.tag].follow(request)

    def _on_rejected(self, message: Any, exc: Exception | None, **_: object) -> None:
        if exc is not None:
            self._finish(ticket_in(message.properties), outcome_of(exc))

    def _on_revoked(self, request: Any, **_: object) -> None:
        self._finish(ticket_in(request.properties), REVOKED)

    def revoke(self, tag: int, pool: object) -> None:
        """Revoke a task, and terminate it if the pool can."""
        opened = self._open.get(tag)
        if opened is None:
            return
        request = opened.request
        with suppress(NotImplementedError):
            request.terminate(pool)
        if not request.time_start:
            # Only this message is revoked. A fork of its run has the same id.
            state.revoked.add(request.id)
            request.revoked()
            state.revoked.discard(request.id)

    def withdraw(self, tag: int) -> None:
        """Make Celery drop a task without a trace, unless it has begun."""
        opened = self._open.get(tag)
        if opened is None or opened.request.time_start:
            return

        def drop() -> bool:
            state.task_ready(opened.request)
            return True

        opened.request.revoked = drop
        self._open.pop(tag, None)

    def store_receipts(self) -> None:
        """Record in the engine which tasks have begun or recently finished. Called if the node has died."""
        began = [Began(each.ticket) for each in list(self._open.values()) if each.request.time_start]
        if began or self._finished:
            self._reporter.store([*self._finished, *began])
