"""A backend for `django.tasks`.

    TASKS = {"default": {"BACKEND": "coterie.django.backend.Backend"}}

A single Coterie task runs all Django tasks, and `enqueue` starts that task through the outbox.
"""

import dataclasses
import inspect
import json
import traceback
from bisect import bisect_right
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, NamedTuple

import msgspec
from django.conf import settings
from django.tasks import Task, TaskContext, TaskResult, TaskResultStatus, task_backends
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.base import TaskError
from django.tasks.exceptions import TaskResultDoesNotExist
from django.tasks.signals import task_enqueued, task_finished, task_started
from django.utils import timezone
from django.utils.json import normalize_json

from coterie import Handle, Queue
from coterie._core.concurrency.synchronous.plain import in_thread
from coterie._core.ports.context import current
from coterie._core.runs.history import with_result_loaded
from coterie._core.runs.ready_queues import THREADS
from coterie._core.runs.state import Status
from coterie._core.sql.outbox import arguments_in, lane_of
from coterie._core.system.clock import SystemClock
from coterie._core.system.entropy import SystemEntropy
from coterie._core.tasks.steps import step_here
from coterie.errors import CoterieError, InvalidArgument, NotFound

from .models import Outbox
from .project import app, db

__all__ = ["Backend", "TaskFailed", "declare_queues"]


_PRIORITIES = (1, 2, 3, 5, 10, 20, 50, 75, 100)
"""The lowest Django priority that maps to each Coterie priority from 1 to 9. Negative ones are mirrored."""
_TRACEBACK_END_CHARS = 3500
"""How many characters are retained at each end of a long traceback."""
_KEPT_ATTEMPTS = 100

_registered: dict[str, Task[..., Any]] = {}
"""Django tasks by dotted path. Only these tasks can run: a path from a stored row is never imported."""


class _Call(msgspec.Struct, frozen=True):
    """An enqueued call of a Django task."""

    path: str
    arguments: str
    """The positional and keyword arguments, as JSON."""
    id: str
    backend: str
    queue_name: str
    priority: int
    run_after: datetime | None
    enqueued_at: datetime


class _Attempt(NamedTuple):
    node: str
    at: datetime


@app.error
class TaskFailed(Exception):
    """A Django task raised an exception.

    The arguments are the dotted path of the exception's class, and its traceback.
    """

    def __str__(self) -> str:
        return str(self.args[1]).rstrip().rpartition("\n")[2]


_attempts = app.query("django-attempts", list[_Attempt])


@app.task
async def django_task(call: _Call) -> str:
    """Run a Django task and return its result as JSON. A crash is retried, but an exception is not."""
    # This error is retried for a while, because a node with another version may know the task.
    if call.path not in _registered:
        raise LookupError(f"this node has not imported a task {call.path}; define it in a tasks.py")
    step = step_here("a task of Django")
    # Read the attempts directly, because `Query._reported` may replay a stale value.
    earlier = await step.run.writer.reported(step.key, _attempts.name)
    attempts = [] if earlier is None else _attempts._codec.decode(earlier)
    attempts[_KEPT_ATTEMPTS - 1 :] = [_Attempt(current().node, _now())]
    await _attempts.report(attempts)
    return await in_thread(_perform, call, attempts)


django_task._definition.pool = THREADS  # A node claims a run only when it has a free thread.


def _perform(call: _Call, attempts: list[_Attempt]) -> str:
    running = _result(call, TaskResultStatus.RUNNING, attempts)
    task_started.send_robust(Backend, task_result=running)
    task = running.task
    function: Callable[..., object] = (
        app.sync(task.func) if inspect.iscoroutinefunction(task.func) else task.func
    )
    context: list[TaskContext[Any, Any]] = [TaskContext(task_result=running)] if task.takes_context else []
    try:
        value = json.dumps(normalize_json(function(*context, *running.args, **running.kwargs)))
    except BaseException as error:  # Even `sys.exit()` fails only this task.
        failure = _failure(error)
        failed = _result(call, TaskResultStatus.FAILED, attempts, _now(), failure)
        task_finished.send_robust(Backend, task_result=failed)
        raise failure from error
    done = _result(call, TaskResultStatus.SUCCESSFUL, attempts, _now(), value)
    task_finished.send_robust(Backend, task_result=done)
    return value


class Backend(BaseTaskBackend):
    """Enqueues tasks in the `default` database's open transaction, for Coterie's nodes to run."""

    supports_defer = supports_async_task = supports_get_result = supports_priority = True

    def validate_task(self, task: Task[..., Any]) -> None:
        super().validate_task(task)
        _registered[task.module_path] = task

    def enqueue[**P, R](self, task: Task[P, R], args: object, kwargs: object) -> TaskResult[P, R]:
        self.validate_task(task)
        # Django has checked the name. `"QUEUES": []` allows any, and undeclared ones share the default queue.
        queue = app.declared(Queue).get(task.queue_name)
        at = task.run_after
        if at is not None and timezone.is_naive(at):
            at = timezone.make_aware(at, timezone.get_default_timezone())
        call = _Call(
            path=task.module_path,
            arguments=json.dumps(normalize_json([args, kwargs])),
            id=f"{task.name[:36]}-{SystemEntropy().identifier()}",
            backend=self.alias,
            queue_name=task.queue_name,
            priority=int(task.priority),
            run_after=at,
            enqueued_at=_now(),
        )
        priority = bisect_right(_PRIORITIES, abs(call.priority)) * (1 if call.priority > 0 else -1)
        db.start(django_task.options(id=call.id, at=at, queue=queue, priority=priority), call)
        result = _result(call, TaskResultStatus.READY, [])
        task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> TaskResult[..., Any]:
        try:
            run = django_task.handle(result_id)
        except InvalidArgument:
            raise TaskResultDoesNotExist(result_id) from None
        # Check the outbox first. The relay starts the run before it deletes the row, so this order cannot
        # miss both.
        rows = Outbox.objects.using(db.name).filter(source=db._source, lane=lane_of(run.path))
        try:
            if (body := rows.values_list("body", flat=True).first()) is not None:
                return _result(
                    _decode_call(arguments_in(app._payload_hook, bytes(body))), TaskResultStatus.READY, []
                )
            return _result(*app.sync(_look_up)(run))
        except NotFound as error:
            raise TaskResultDoesNotExist(result_id) from error


def declare_queues() -> None:
    """Declare each queue in the `TASKS` setting that the project has not declared with its own limits."""
    for backend in task_backends.all():
        if isinstance(backend, Backend):
            for name in sorted({*(backend.queues or ["default"])} - app.declared(Queue).keys()):
                app.queue(name)


async def _look_up(run: Handle[str]) -> tuple[Any, ...]:
    """Return a Django task's stored call, status and attempts.

    For a finished task, the tuple also has the end time, and the return value or the error.
    """
    runs = django_task._definition.runs()
    record = await runs.read(run.path)
    call = _decode_call(await runs.payloads(run.path).read(record.request.arguments))
    attempts = await run.query(_attempts) or []
    if not record.is_settled:
        is_running = record.status is Status.RUNNING
        return call, TaskResultStatus.RUNNING if is_running else TaskResultStatus.READY, attempts
    ended = datetime.fromtimestamp(record.outcome.ended, UTC) if record.has_ended else None
    record = await with_result_loaded(runs, record)
    try:
        return call, TaskResultStatus.SUCCESSFUL, attempts, ended, django_task._definition.result_of(record)
    except (TaskFailed, CoterieError) as error:  # The run may also be parked or cancelled.
        return call, TaskResultStatus.FAILED, attempts, ended, _failure(error)


def _decode_call(arguments: bytes) -> _Call:
    call: _Call = django_task._definition.arguments.decode(arguments).call
    return call


def _failure(error: BaseException) -> TaskFailed:
    if isinstance(error, TaskFailed):
        return error
    text = "".join(traceback.format_exception(error)).encode(errors="replace").decode()
    if len(text) > 2 * _TRACEBACK_END_CHARS:
        text = f"{text[:_TRACEBACK_END_CHARS]}\n...\n{text[-_TRACEBACK_END_CHARS:]}"
    return TaskFailed(f"{type(error).__module__}.{type(error).__qualname__}", text)


def _result(
    call: _Call,
    status: TaskResultStatus,
    attempts: list[_Attempt],
    ended: datetime | None = None,
    outcome: str | TaskFailed = "null",
) -> TaskResult[Any, Any]:
    if (task := _registered.get(call.path)) is None:
        raise NotFound(f"this process has not imported a task {call.path}")
    args, kwargs = json.loads(call.arguments)
    task = task.using(priority=call.priority, queue_name=call.queue_name, backend=call.backend)
    result: TaskResult[Any, Any] = TaskResult(
        task=dataclasses.replace(task, run_after=_project_time(call.run_after)),
        id=call.id,
        status=status,
        enqueued_at=_project_time(call.enqueued_at),
        started_at=_project_time(attempts[0].at) if attempts else None,
        last_attempted_at=_project_time(attempts[-1].at) if attempts else None,
        finished_at=_project_time(ended),
        args=args,
        kwargs=kwargs,
        backend=call.backend,
        errors=[],
        worker_ids=[each.node for each in attempts],
    )
    if isinstance(outcome, TaskFailed):
        result.errors.append(TaskError(exception_class_path=outcome.args[0], traceback=outcome.args[1]))
    else:
        # Django's own backends also set it this way.
        object.__setattr__(result, "_return_value", json.loads(outcome))
    return result


def _now() -> datetime:
    return datetime.fromtimestamp(SystemClock().time(), UTC)


def _project_time(time: datetime | None) -> datetime | None:
    """Convert a time to the project's convention: naive if `USE_TZ` is off."""
    if time is None or settings.USE_TZ:
        return time
    return timezone.make_naive(time, timezone.get_default_timezone())
