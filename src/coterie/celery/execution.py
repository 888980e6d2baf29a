"""Passes a message to Celery's own code. These functions block, so they run on a thread or in a process."""

from __future__ import annotations

import inspect
import logging
import os
import signal
import traceback
from base64 import b64decode
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple, NoReturn, cast

import kombu
import msgspec
from billiard.einfo import ExceptionInfo
from celery import signals, states
from celery.app.trace import LOG_RECEIVED, trace_task
from celery.exceptions import SoftTimeLimitExceeded, TimeLimitExceeded
from celery.worker import state
from kombu.exceptions import EncodeError
from kombu.serialization import prepare_accept_content
from kombu.utils import json
from kombu.utils.encoding import ensure_bytes
from kombu.utils.imports import symbol_by_name

from coterie._core.sql.steps import SqlStep
from coterie._core.storage.names import quoted
from coterie._core.system.clock import SystemClock

from .messages import ORIGIN, CeleryMessage, Origin

__all__ = [
    "SOFT_LIMIT",
    "CeleryDelivery",
    "TaskOutcome",
    "execute",
    "needs_process",
    "report",
    "run_name",
    "transaction_of",
]

_log = logging.getLogger("celery.worker.strategy")

SOFT_LIMIT = signal.SIGUSR1
"""The signal that a node sends to a worker process when its task reaches the soft time limit."""


class CeleryDelivery(msgspec.Struct, frozen=True):
    """A message as delivered to the node that Celery knows as `hostname`."""

    message: CeleryMessage
    hostname: str
    is_redelivered: bool = False
    is_revoked: bool = False

    def request(self, celery: Any, **callbacks: Callable[..., None]) -> Any:
        """Return Celery's `Request`. This decodes the body, if `accept_content` allows its format."""
        sent = json.loads(self.message.content)
        received = kombu.Message(
            b64decode(sent["body"]),
            content_type=sent["content-type"],
            content_encoding=sent["content-encoding"],
            headers=sent["headers"],
            properties=sent["properties"],
            delivery_info=sent["properties"]["delivery_info"] | {"redelivered": self.is_redelivered},
            accept=prepare_accept_content(celery.conf.accept_content),
        )
        task = celery.tasks[self.message.task]
        return symbol_by_name(task.Request)(
            received, app=celery, task=task, hostname=self.hostname, **callbacks
        )


class TaskOutcome(msgspec.Struct):
    """The outcome of a task as Celery reports it."""

    state: str = states.FAILURE
    error: str = ""
    traceback: str = ""
    requeue: bool = False
    successors: list[CeleryMessage] = []

    def note_rejection(self, _logger: object, _errors: object, requeue: bool) -> None:
        """Record whether a rejected message is to be requeued. This is a request's `on_reject` callback."""
        self.requeue = requeue

    def note_error(self, error: BaseException, text: str = "") -> None:
        """Record the error that failed the task. `text` is the formatted traceback, if already available."""
        self.state, self.error = states.FAILURE, f"{type(error).__name__}: {error}"
        self.traceback = text or "".join(traceback.format_exception(error))


def run_name(task: str) -> str:
    """Return the Coterie name for a Celery task's runs, escaping `/` and the version separator `@`."""
    return quoted(task).replace("@", "%40")


def needs_process(task: Any) -> bool:
    """Return whether a task runs in a worker process: under prefork, or to enforce its time limits."""
    return bool("prefork" in str(task.app.conf.worker_pool) or task.time_limit or task.soft_time_limit)


def transaction_of(task: Any) -> SqlStep[..., Any] | None:
    """Return the `@db.transaction` that implements a task, if any, even under `wraps` decorators."""
    found = task.run
    while not isinstance(found, SqlStep | None):
        found = found.__func__ if inspect.ismethod(found) else getattr(found, "__wrapped__", None)
    return found


def execute(
    celery: Any, delivery: CeleryDelivery, start_limits: Callable[[float, float], None] | None
) -> TaskOutcome:
    """Run a task. `start_limits` is called with the soft and hard time limits in seconds (0 for none)."""
    celery.set_current()
    outcome = TaskOutcome()
    try:
        request = delivery.request(celery, on_reject=outcome.note_rejection)
        data = {
            "id": request.id,
            "name": request.name,
            "args": request.argsrepr,
            "kwargs": request.kwargsrepr,
        }
        _log.info(LOG_RECEIVED, data, extra={"data": data})
        if delivery.is_revoked:
            state.revoked.add(request.id)
        if request.revoked():  # This is also true if the task has expired.
            return TaskOutcome(states.REVOKED)
        signals.task_received.send(sender=None, request=request)
        with _as_origin(delivery.message, request) as origin, _with_time_limits(request, start_limits):
            outcome.successors = origin.successors
            _trace(celery, request, outcome)
    except (Exception, SystemExit) as error:  # noqa: BLE001 - raising it would run the task again
        outcome.note_error(error)
    return outcome


def _trace(celery: Any, request: Any, outcome: TaskOutcome) -> None:
    """Run a request through Celery's tracer, as a Celery worker pool does."""
    request.on_accepted(os.getpid(), SystemClock().monotonic())
    context = request.request_dict
    context.update(request.message.payload[2] or {}, is_eager=False)
    value, info, runtime_s, text = trace_task(
        request.task, request.id, request.args, request.kwargs, context, app=celery, hostname=request.hostname
    )
    outcome.state = states.SUCCESS if info is None else info.state
    if outcome.state == states.FAILURE:
        outcome.note_error(info.retval, getattr(value, "traceback", ""))
    request.on_success((info is not None, text if info is None else value, runtime_s))


class _ResultCodec(NamedTuple):
    """Encodes and decodes a transaction's result in the same way as the task's result backend."""

    backend: Any

    def encode(self, result: object) -> bytes:
        try:
            return cast("bytes", ensure_bytes(self.backend.encode(result)))
        except EncodeError:  # Celery reports this error itself, unless the task's result is ignored.
            return b""

    def decode(self, encoded: bytes) -> object:
        return self.backend.decode(encoded) if encoded else None


@contextmanager
def _as_origin(message: CeleryMessage, request: Any) -> Generator[Origin, None, None]:
    with ExitStack() as stack:
        origin = Origin(message.key, lambda: False, request)
        if (transaction := transaction_of(request.task)) is not None:
            run = f"{run_name(message.task)}/{quoted(message.run_id)}"
            once = stack.enter_context(
                transaction.once(f"{message.task} {message.key}", run, _ResultCodec(request.task.backend))
            )
            origin.is_transaction, origin.is_repeatable = True, lambda: once.has_committed
        stack.callback(ORIGIN.reset, ORIGIN.set(origin))
        yield origin


@contextmanager
def _with_time_limits(
    request: Any, start_limits: Callable[[float, float], None] | None
) -> Generator[None, None, None]:
    hard_s = float(request.time_limits[0] or request.task.time_limit or 0)
    soft_s = float(request.time_limits[1] or request.task.soft_time_limit or 0)
    if start_limits is None or not (soft_s or hard_s):
        yield
        return

    def interrupt(*_: object) -> NoReturn:
        request.on_timeout(True, soft_s)
        raise SoftTimeLimitExceeded

    signal.signal(SOFT_LIMIT, interrupt)
    try:
        start_limits(soft_s, hard_s)
        yield
    finally:
        signal.signal(SOFT_LIMIT, signal.SIG_IGN)


def report(celery: Any, delivery: CeleryDelivery, error: Exception) -> TaskOutcome:
    """Report a killed task to Celery, which stores the failure, sends signals and calls errbacks."""
    celery.set_current()
    outcome = TaskOutcome()
    outcome.note_error(error)
    try:
        request = delivery.request(celery, on_reject=outcome.note_rejection)
        if isinstance(error, TimeLimitExceeded):
            request.on_timeout(False, error.args[0])
        try:
            raise error
        except type(error):
            request.on_failure(ExceptionInfo())
    except Exception as trouble:  # noqa: BLE001 - raising it would run the task again
        outcome.traceback += f"\nCelery was not notified:\n{''.join(traceback.format_exception(trouble))}"
    return outcome
