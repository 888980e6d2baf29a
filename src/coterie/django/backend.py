"""A backend for `django.tasks`, which needs Django 6.

    TASKS = {"default": {"BACKEND": "coterie.django.backend.Backend"}}

One task of Coterie runs all of Django's, and `enqueue` starts it through the outbox.
"""

from __future__ import annotations

import dataclasses
import inspect
import json
import traceback
from bisect import bisect_right
from datetime import UTC, datetime
from typing import Any, NamedTuple, ParamSpec, TypeVar

import msgspec
from django.conf import settings
from django.tasks import Task, TaskContext, TaskResult, TaskResultStatus, task_backends
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.base import TaskError
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
from django.tasks.signals import task_enqueued, task_finished, task_started
from django.utils import timezone
from django.utils.json import normalize_json

from coterie import Handle, Queue
from coterie.errors import CoterieError, InvalidArgument, NotFound
from coterie.lowlevel import (
    THREADS,
    Status,
    SystemClock,
    SystemEntropy,
    arguments_in,
    current,
    in_thread,
    lane_of,
    step_here,
)

from .models import Outbox
from .project import app, db

__all__ = ["Backend", "TaskFailed", "declare_queues"]

P = ParamSpec("P")
R = TypeVar("R")

_PRIORITIES = (1, 2, 3, 5, 10, 20, 50, 75, 100)
"""The lowest priority of Django for each of Coterie's, from 1 to 9. The negative ones mirror them."""
_KEPT_TEXT = 3500
"""How many characters are kept of each end of a long traceback."""
_KEPT_ATTEMPTS = 100

_registered: dict[str, Task[..., Any]] = {}
"""By path. Only these run: nothing that a row names is ever imported."""


class _Call(msgspec.Struct, frozen=True):
    """What was enqueued."""

    path: str
    arguments: str
    """The positional and the keyword arguments, in JSON."""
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
    """A task has raised an exception. The arguments are the path of its class, and its traceback."""

    def __str__(self) -> str:
        return str(self.args[1]).rstrip().rpartition("\n")[2]


_attempts = app.query("django-attempts", list[_Attempt])


@app.task
async def django_task(call: _Call) -> str:
    """Run a task of Django, and return its result in JSON. A crash is retried, and an error is not."""
    if call.path not in _registered:  # This is retried for a while: another version may know it.
        raise LookupError(f"this node has not imported a task {call.path}; define it in a tasks.py")
    step = step_here("a task of Django")
    earlier = await step.run.reported(step.key, _attempts.name)  # `Query.reported` may replay an old answer.
    attempts = [] if earlier is None else _attempts.codec.decode(earlier)
    attempts[_KEPT_ATTEMPTS - 1 :] = [_Attempt(current().node, _now())]
    await _attempts.report(attempts)
    return await in_thread(_perform, call, attempts)


django_task.pool = THREADS  # A node takes a run only if it has a thread for it.


def _perform(call: _Call, attempts: list[_Attempt]) -> str:
    running = _result(call, TaskResultStatus.RUNNING, attempts)
    task_started.send_robust(Backend, task_result=running)
    task = running.task
    function: Any = app.sync(task.func) if inspect.iscoroutinefunction(task.func) else task.func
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
    """Enqueues in the open transaction of the database `default`, and lets the nodes run the tasks."""

    supports_defer = supports_async_task = supports_get_result = supports_priority = True

    def validate_task(self, task: Task[..., Any]) -> None:
        super().validate_task(task)
        _registered[task.module_path] = task

    def enqueue(self, task: Task[P, R], args: Any, kwargs: Any) -> TaskResult[P, R]:
        self.validate_task(task)
        if (queue := app.declared(Queue).get(task.queue_name)) is None:
            raise InvalidTask(f"The nodes know no queue {task.queue_name!r}. Add it to QUEUES in TASKS.")
        at = task.run_after
        if at is not None and timezone.is_naive(at):
            at = timezone.make_aware(at, timezone.get_default_timezone())
        call = _Call(
            path=task.module_path,
            arguments=json.dumps(normalize_json([args, kwargs])),
            id=f"{task.name[:40]}-{SystemEntropy().identifier()}",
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
        # The outbox comes first: the relay starts the run before it deletes the row.
        rows = Outbox.objects.using(db.name).filter(source=db.source, lane=lane_of(run.path))
        try:
            if (body := rows.values_list("body", flat=True).first()) is not None:
                return _result(
                    _call_in(arguments_in(app.payload_hook, bytes(body))), TaskResultStatus.READY, []
                )
            return _result(*app.sync(_look_up)(run))
        except NotFound as error:
            raise TaskResultDoesNotExist(result_id) from error


def declare_queues() -> None:
    """Declare the queues of the setting `TASKS` for which the project has not chosen limits itself."""
    for backend in task_backends.all():
        if isinstance(backend, Backend):
            for name in sorted({*(backend.queues or ["default"])} - app.declared(Queue).keys()):
                app.queue(name)


async def _look_up(run: Handle[str]) -> tuple[Any, ...]:
    """Return the arguments of `_result` for a run in the engine."""
    runs = django_task.runs()
    head = await runs.read(run.path)
    call = _call_in(await runs.payloads(run.path).read(head.arguments))
    attempts = await run.query(_attempts) or []
    if not head.is_settled:
        is_running = head.status is Status.RUNNING
        return call, TaskResultStatus.RUNNING if is_running else TaskResultStatus.READY, attempts
    ended = datetime.fromtimestamp(head.ended, UTC) if head.has_ended else None
    head = msgspec.structs.replace(head, result=await runs.payloads(run.path).read(head.result))
    try:
        return call, TaskResultStatus.SUCCESSFUL, attempts, ended, django_task.result_of(head)
    except (TaskFailed, CoterieError) as error:  # It may also be parked, or cancelled.
        return call, TaskResultStatus.FAILED, attempts, ended, _failure(error)


def _call_in(arguments: bytes) -> _Call:
    call: _Call = django_task.arguments.decode(arguments).call
    return call


def _failure(error: BaseException) -> TaskFailed:
    if isinstance(error, TaskFailed):
        return error
    text = "".join(traceback.format_exception(error)).encode(errors="replace").decode()
    if len(text) > 2 * _KEPT_TEXT:
        text = f"{text[:_KEPT_TEXT]}\n...\n{text[-_KEPT_TEXT:]}"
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
        task=dataclasses.replace(task, run_after=_shown(call.run_after)),
        id=call.id,
        status=status,
        enqueued_at=_shown(call.enqueued_at),
        started_at=_shown(attempts[0].at) if attempts else None,
        last_attempted_at=_shown(attempts[-1].at) if attempts else None,
        finished_at=_shown(ended),
        args=args,
        kwargs=kwargs,
        backend=call.backend,
        errors=[],
        worker_ids=[each.node for each in attempts],
    )
    if isinstance(outcome, TaskFailed):
        result.errors.append(TaskError(exception_class_path=outcome.args[0], traceback=outcome.args[1]))
    else:
        object.__setattr__(result, "_return_value", json.loads(outcome))  # So do Django's own backends.
    return result


def _now() -> datetime:
    return datetime.fromtimestamp(SystemClock().time(), UTC)


def _shown(time: datetime | None) -> datetime | None:
    """Return a time as the project has its times: naive, if `USE_TZ` is off."""
    if time is None or settings.USE_TZ:
        return time
    return timezone.make_naive(time, timezone.get_default_timezone())
