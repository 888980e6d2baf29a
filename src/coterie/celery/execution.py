"""Blocking functions that run a Celery task, or report it to Celery as lost or revoked.

A node uses them to report tasks that no worker has, and to run tasks in test clusters and in the simulator.
"""

import inspect
import logging
import os
import traceback
from base64 import b64decode
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple, cast

import kombu
import msgspec
from billiard.einfo import ExceptionInfo
from celery import states
from celery.app.trace import trace_task
from celery.backends.base import DisabledBackend
from celery.exceptions import Ignore, Reject, Retry, WorkerLostError
from celery.worker import state
from kombu.exceptions import EncodeError
from kombu.serialization import prepare_accept_content
from kombu.utils import json
from kombu.utils.encoding import ensure_bytes
from kombu.utils.imports import symbol_by_name
from msgspec.structs import replace

from coterie._core.runs.causes import clipped
from coterie._core.sql.once import Body, Once, current_once
from coterie._core.sql.steps import SqlStep
from coterie._core.system.clock import SystemClock
from coterie._core.telemetry.logs import EXTERNAL_RUN, redact

from .link import MAX_REPORT_BYTES, Deliver, TaskOutcome, Ticket
from .messages import ORIGIN, CeleryMessage, Origin

_log = logging.getLogger("coterie.celery")

TICKET = "coterie_ticket"
"""The name of the message property for the `Ticket`. A header would be copied into the task's retries."""
SUCCESS = TaskOutcome(states.SUCCESS)
REVOKED = TaskOutcome(states.REVOKED, error="the task was revoked, or has expired")
_MAX_TRACEBACK = 8000


def transaction_of(task: Any) -> SqlStep[..., Any] | None:
    """Return the `@db.transaction` that implements a task, if any, even under `wraps` decorators."""
    found = task.run
    while not isinstance(found, SqlStep | None):
        if inspect.ismethod(found):
            found = found.__func__
            continue
        found = getattr(found, "__wrapped__", None)
    return found


def may_run_twice(task: Any) -> bool:
    """Return whether a task is delivered again if its worker dies after it has begun."""
    return bool(task.acks_late) or transaction_of(task) is not None


def outcome_of(error: BaseException, trace: str = "", *, acks_late: bool = False) -> TaskOutcome:
    """Return the outcome of a task that has raised `error`. `trace` is its formatted traceback."""
    if isinstance(error, Retry):
        if isinstance(error.exc, BaseException):
            return replace(outcome_of(error.exc), state=states.RETRY, traceback="", requeue=False)
        return TaskOutcome(states.RETRY, "Retry", "the task has asked for another attempt")
    if isinstance(error, Ignore):
        return TaskOutcome(states.IGNORED)
    trace = trace or "".join(traceback.format_exception(error))
    return TaskOutcome(
        error_type=f"{type(error).__module__}.{type(error).__qualname__}".removeprefix("builtins."),
        error=clipped(_storable(_text_of(error))),
        traceback=_storable(trace)[-_MAX_TRACEBACK:],
        requeue=isinstance(error, Reject) and bool(error.requeue and acks_late),
    )


def with_retry(outcome: TaskOutcome, origin: Origin) -> TaskOutcome:
    """Return `outcome` with the message that `task.retry()` sent, so that the same run executes the retry.

    The message is removed from `origin.successors`. An oversized one stays there, and starts a new run.
    """
    if outcome.state != states.RETRY or len(origin.successors) != 1:
        return outcome
    if len(msgspec.msgpack.encode(origin.successors)) > MAX_REPORT_BYTES // 2:
        return outcome
    return replace(outcome, retry=origin.successors.pop())


def _text_of(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:  # noqa: BLE001 - the task's outcome must be reported anyway
        return "<exception str() failed>"


def _storable(text: str) -> str:
    return redact(text).encode(errors="replace").decode()


class _ResultCodec(NamedTuple):
    """Encodes and decodes a transaction's result in the same way as the task's result backend."""

    backend: Any

    def encode(self, result: object) -> bytes:
        try:
            return cast("bytes", ensure_bytes(self.backend.encode(result)))
        except EncodeError:  # Celery reports this error itself, unless the task's result is ignored.
            return b""

    def decode(self, encoded: bytes) -> object:
        if not encoded:
            return None
        return self.backend.decode(encoded)


@contextmanager
def as_origin(task: Any, ticket: Ticket, headers: Mapping[str, Any]) -> Generator[Origin]:
    """Within this block, `task` is the sender of published messages, and log records name its run.

    The caller must have entered `committing_once`.
    """
    origin = Origin(ticket.key, headers)
    once = cast("Once", current_once())
    once.is_first_attempt = not (headers.get("retries") or headers["delivery_info"].get("redelivered"))
    transaction = transaction_of(task)
    if transaction is not None:
        origin.transaction = once
        once.body = Body(transaction, f"{task.name} {ticket.key}", _ResultCodec(task.backend))
    token = ORIGIN.set(origin)
    run_token = EXTERNAL_RUN.set(ticket.path)
    try:
        yield origin
    finally:
        EXTERNAL_RUN.reset(run_token)
        ORIGIN.reset(token)


def raw_message(delivery: Deliver) -> dict[str, Any]:
    """Return the message in the form that kombu's virtual transports use."""
    message: dict[str, Any] = json.loads(delivery.content)
    message["properties"]["delivery_info"]["redelivered"] = delivery.is_redelivered
    return message


def _request_for(celery: Any, delivery: Deliver) -> Any:
    """Return Celery's `Request`. This decodes the body, if `accept_content` allows its format."""
    celery.set_current()
    raw = raw_message(delivery)
    message = kombu.Message(
        b64decode(raw["body"]),
        content_type=raw["content-type"],
        content_encoding=raw["content-encoding"],
        headers=raw["headers"],
        properties=raw["properties"],
        delivery_info=raw["properties"]["delivery_info"],
        accept=prepare_accept_content(celery.conf.accept_content),
    )
    task = celery.tasks[raw["headers"]["task"]]
    return symbol_by_name(task.Request)(message, app=celery, task=task)


def execute(celery: Any, delivery: Deliver) -> tuple[TaskOutcome, list[CeleryMessage]]:
    """Run a task on this thread. Return its outcome, and its unsent retry or replacement messages."""
    try:
        request = _request_for(celery, delivery)
        if delivery.is_revoked:
            state.revoked.add(request.id)
        if request.revoked():  # This is also true if the task has expired.
            return REVOKED, []
        with as_origin(request.task, delivery.ticket, request.request_dict) as origin:
            return with_retry(_trace(celery, request), origin), origin.successors
    except (Exception, SystemExit) as error:  # noqa: BLE001 - raising it would run the task again
        return outcome_of(error), []


def _trace(celery: Any, request: Any) -> TaskOutcome:
    request.on_accepted(os.getpid(), SystemClock().monotonic())
    context = request.request_dict
    context.update(request.message.payload[2] or {}, is_eager=False)
    value, failure, runtime_s, text = trace_task(
        request.task, request.id, request.args, request.kwargs, context, app=celery, hostname=request.hostname
    )
    if failure is None:
        request.on_success((False, text, runtime_s))
        return SUCCESS
    request.on_success((True, value, runtime_s))
    return outcome_of(failure.retval, value.traceback, acks_late=request.task.acks_late)


@contextmanager
def _logging_errors(delivery: Deliver) -> Generator[None]:
    try:
        yield
    except Exception:  # noqa: BLE001 - the run has to end, even if the result backend is down
        _log.exception("cannot report the outcome of %s to Celery", delivery.ticket.path)


def report_lost(celery: Any, delivery: Deliver) -> TaskOutcome:
    """Report a task whose worker has died. Celery stores the failure, sends signals and calls errbacks."""
    error = WorkerLostError("the worker has died or stopped during this task")
    with _logging_errors(delivery):
        request = _request_for(celery, delivery)
        backend = request.task.backend
        if not isinstance(backend, DisabledBackend) and backend.get_state(request.id) == states.SUCCESS:
            return SUCCESS
        try:
            raise error
        except WorkerLostError:
            request.on_failure(ExceptionInfo())
    return outcome_of(error.with_traceback(None))


def report_revoked(celery: Any, delivery: Deliver, *, was_delivered: bool) -> None:
    """Report a task whose run was cancelled."""
    with _logging_errors(delivery):
        request = _request_for(celery, delivery)
        if was_delivered:  # Its worker reports it too, and a chord must count it only once.
            request.task.backend.mark_as_revoked(request.id, "revoked", store_result=request.store_errors)
            return
        state.revoked.add(request.id)
        request.revoked()
        state.revoked.discard(request.id)
