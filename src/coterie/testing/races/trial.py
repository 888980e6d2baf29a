"""Runs one interleaving of two calls (a trial). This happens in a fork, so no patch has to be undone."""

from __future__ import annotations

import contextvars
import logging
import sys
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, NamedTuple, cast
from unittest.mock import patch

from django.conf import settings as django_settings
from django.core.mail import EmailMessage
from django.core.mail.backends.locmem import EmailBackend
from django.db import DEFAULT_DB_ALIAS, connections

from .channel import Channel
from .connection import TrialConnection, redirect_connections
from .locations import current_location, follow_async_code
from .outcomes import Answer, Fact, Outcome, Step
from .settings import Settings
from .snapshots import Snapshot
from .statements import Statement, Verb

__all__ = ["Order", "Trial"]


class Order(NamedTuple):
    """An interleaving: the calls to run in sequence, and the step before which one is interrupted, if any."""

    callers: tuple[int, ...]
    crossing: Step | None = None
    kills: bool = False
    """Whether the interrupted call is killed. Otherwise it pauses while the other call runs."""


class _Call(threading.Thread):
    """The thread of one racing call, which has its own connection and thread-local state, as in a server."""

    def __init__(self, caller: int, function: Callable[[], object], context: contextvars.Context) -> None:
        super().__init__()
        self.caller = caller
        self.answer = Answer("is killed")
        self.view_has_acted = False
        self.changed: set[str] = set()
        """The tables in which the call has changed a row, and the messages that it has sent."""
        self.has_ended = threading.Event()
        self._function = function
        self._variables = context

    # Tests often mock this method, to run their threads inline or not at all.
    start = threading.Thread.start

    def run(self) -> None:
        try:
            self.answer = _answer_for(self._variables.run(self._function))
        except BaseException as error:  # noqa: BLE001 - it is the call's answer
            self.answer = Answer(f"raises {type(error).__name__}", is_error=True, is_refusal=True)
        self.changed |= _own_connection().changed_tables
        self.has_ended.set()


def _own_connection() -> TrialConnection:
    return cast("TrialConnection", connections[DEFAULT_DB_ALIAS])


def _answer_for(result: object) -> Answer:
    status = getattr(result, "status_code", None)
    if isinstance(status, int):
        return Answer(f"responds with {status}", is_error=status >= 500, is_refusal=status >= 400)
    if isinstance(result, int | str | None):
        return Answer(f"returns {result!r:.40}", is_refusal=result is False)
    return Answer(f"returns a {type(result).__name__}")


class Trial:
    """Runs calls in one given interleaving, and records their SQL statements, messages and results."""

    is_running: ClassVar[bool] = False
    """Whether this process is a fork in which the racing calls run."""

    def __init__(
        self, calls: Sequence[Callable[[], object]], order: Order, settings: Settings, channel: Channel
    ) -> None:
        self.channel: Channel = channel
        self._calls = calls
        self._order = order
        self._settings = settings
        self._context = contextvars.copy_context()
        self._outcome = Outcome()
        self._snapshots: dict[str, Snapshot] = {}
        self._sent: Counter[str] = Counter()
        self._seen: set[Step] = set()
        self._is_measured = False

    def run(self) -> Outcome:
        """Run the interleaving. If both calls have taken part, repeat them to see whether they still work."""
        Trial.is_running = True
        logging.disable()  # Handlers would mail the admins, or write to files.
        django_settings.DEBUG_PROPAGATE_EXCEPTIONS = True
        redirect_connections(self.channel, self._before_statement)
        follow_async_code()
        _observe_mail(self._before_message)
        if "celery" in sys.modules:
            _observe_tasks(self._before_message)
        outcome = self._outcome
        for caller in self._order.callers:
            outcome.answers[caller] = self._call(caller)
        self._measure()
        if len(outcome.answers) == 2:
            for caller in range(len(set(self._calls))):
                answer = self._call(caller)
                if answer.is_error:
                    outcome.later_error = answer.text
        return outcome

    def _call(self, caller: int) -> Answer:
        call = _Call(caller, self._calls[caller], self._context.copy())
        call.start()
        call.has_ended.wait()
        if not self._is_measured and not all(map(self._settings.ignores, call.changed)):
            self._outcome.effective_callers.add(caller)
        return call.answer

    def _measure(self) -> None:
        self._is_measured = True
        for target, count in self._sent.items():
            fact = Fact(target, f"{target} sent", is_count=True)
            self._outcome.before[fact] = 0
            self._outcome.after[fact] = count
        for snapshot in self._snapshots.values():
            for fact, before, after in snapshot.measure():
                self._outcome.before[fact] = before
                self._outcome.after[fact] = after

    def _before_statement(self, statement: Statement) -> None:
        self._before_step(statement.verb, ", ".join(statement.tables))
        if not statement.is_write:
            return
        for table in statement.tables:
            if table not in self._snapshots and not self._settings.ignores(table):
                self._outcome.has_effects = True
                self._snapshots[table] = Snapshot(self.channel, table)

    def _before_message(self, target: str) -> None:
        self._before_step("sends", target)
        self._outcome.has_effects = True
        self._sent[target] += 1
        self._current_call().changed.add(target)

    def _current_call(self) -> _Call:
        call = threading.current_thread()
        if not isinstance(call, _Call):
            self.channel.refuse("it uses the database, or sends a message, on another thread")
        return call

    def _before_step(self, verb: str, target: str) -> None:
        call = self._current_call()
        if self._is_measured:
            return
        location = current_location()
        if verb != Verb.READ and not location.middleware:
            call.view_has_acted = True
        if call.view_has_acted:  # From here on, a race is the view's own.
            location = location._replace(middleware="")
        step = Step(call.caller, str(verb), target, location)
        connection = _own_connection()
        if verb != Verb.READ and not connection.has_locks and step not in self._outcome.crossings:
            self._outcome.crossings.append(step)
            if step == self._order.crossing:
                self._interrupt(call, connection)
        if step not in self._seen:  # A loop appears only once in the report.
            self._seen.add(step)
            self._outcome.steps.append(step)

    def _interrupt(self, call: _Call, connection: TrialConnection) -> None:
        if self._order.kills:
            call.has_ended.set()
            threading.Event().wait()  # As in a dead process, no `except` or `finally` block runs.
        other = 1 - call.caller
        self._outcome.answers[other] = self._call(other)
        connection.restore_savepoints()
        self._seen.clear()


def _observe_mail(before_message: Callable[[str], None]) -> None:
    send_messages = EmailBackend.send_messages

    def send(backend: EmailBackend, messages: Sequence[EmailMessage]) -> int:
        for _ in messages:
            before_message("mail")
        return send_messages(backend, messages)

    patch.object(EmailBackend, "send_messages", send).start()


def _observe_tasks(before_message: Callable[[str], None]) -> None:
    """Count Celery's tasks. An eager task then runs, and any other is dropped."""
    import celery

    apply_async = celery.Task.apply_async

    def apply(task: Any, *args: object, **options: object) -> object:
        if task.app.conf.task_always_eager:
            before_message(f"task {task.name}")
        return apply_async(task, *args, **options)

    def send(app: Any, name: str, *_: object, task_id: str | None = None, **__: object) -> object:
        before_message(f"task {name}")
        return app.AsyncResult(task_id or celery.uuid())

    celery.current_app.set_default()  # The current app is thread-local.
    patch.object(celery.Task, "apply_async", apply).start()
    patch.object(celery.Celery, "send_task", send).start()
