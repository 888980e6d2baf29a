"""In the worker's pool, reports the beginning and the end of each task to the node.

The main process hears of both as well, but not reliably: it may be killed in between, and a pool that is
stopping does not pass on all its results.
"""

import logging
import os
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar

import msgspec
from celery import signals, states
from msgspec.structs import replace

from coterie._core.concurrency.native import is_under_gevent, start_thread, unpatched
from coterie._core.concurrency.stacks import Stack, stack_below, stack_of_thread
from coterie._core.sql.once import committing_once
from coterie._core.telemetry.logs import add_context
from coterie.errors import CoterieError

from .broker import Broker
from .execution import SUCCESS, TICKET, as_origin, outcome_of, with_retry
from .link import MAX_REPORT_BYTES, Began, Event, Finished, TaskOutcome, Ticket, Whereabouts
from .messages import Origin
from .receipts import store_without_node

_log = logging.getLogger("coterie.celery")

_REPORT_STACKS_S = 20.0


def ticket_in(properties: dict[str, Any] | None) -> Ticket | None:
    """Return the `Ticket` that identifies a message's delivery, or None for a task that runs eagerly."""
    if not properties or TICKET not in properties:
        return None
    return Ticket(*properties[TICKET])


@dataclass
class _RunningTask:
    origin: Origin
    scope: ExitStack
    read_stack: Callable[[], Stack]
    failure: TaskOutcome | None = None


def _stack_reader() -> Callable[[], Stack]:
    """Return a function with which another thread reads the stack of this thread or greenlet."""
    of_thread = partial(stack_of_thread, unpatched("_thread", "get_ident", threading.get_ident)())
    if not is_under_gevent():
        return of_thread
    greenlet = sys.modules["gevent"].getcurrent()
    return lambda: stack_below(greenlet.gr_frame) or of_thread()  # A running greenlet has no frame.


class Reporter:
    """Tells the node when tasks begin and finish, from a Celery worker's main process or its pool."""

    current: ClassVar[Reporter | None] = None

    def __init__(self, broker: Broker, descriptor: int) -> None:
        self._broker = broker
        self._descriptor = descriptor
        self._running: dict[Ticket | None, _RunningTask] = {}
        self._watched_pid = 0
        add_context()
        signals.task_prerun.connect(self._on_prerun)
        signals.task_failure.connect(self._on_failure)
        signals.task_postrun.connect(self._on_postrun)

    def close(self) -> None:
        """Disconnect from Celery's task signals."""
        self._watched_pid = 0
        signals.task_prerun.disconnect(self._on_prerun)
        signals.task_failure.disconnect(self._on_failure)
        signals.task_postrun.disconnect(self._on_postrun)

    def report(self, receipt: Began | Finished) -> None:
        """Tell the node that a task has begun or finished. If the node has died, record it in the engine."""
        try:
            os.write(self._descriptor, msgspec.msgpack.encode(receipt))
        except OSError:
            self.store([receipt])

    def store(self, receipts: Sequence[Began | Finished]) -> None:
        """Record in the engine that tasks have begun or finished, so that this survives a crash."""
        try:
            self._broker.call(store_without_node, receipts)
        except CoterieError as error:
            _log.error("the worker's last tasks may run again, because it cannot reach the engine: %s", error)

    def send_event(self, content: str) -> None:
        """Have the node publish an event. A huge one is dropped."""
        report = msgspec.msgpack.encode(Event(content))
        if len(report) <= MAX_REPORT_BYTES:
            with suppress(OSError):
                os.write(self._descriptor, report)

    def _on_prerun(self, task: Any, **_: object) -> None:
        ticket = ticket_in(task.request.properties)
        if ticket is None:
            return
        scope = ExitStack()
        scope.enter_context(committing_once(ticket.key, ticket.path))
        origin = scope.enter_context(as_origin(task, ticket, dict(vars(task.request))))
        self._running[ticket] = _RunningTask(origin, scope, _stack_reader())
        self.report(Began(ticket))
        if self._watched_pid != os.getpid():  # A process of the pool inherits no thread.
            self._watched_pid = os.getpid()
            start_thread(self._keep_reporting_stacks, "coterie-stacks")

    def _keep_reporting_stacks(self) -> None:
        """Tell the node where the long tasks are. It cannot ask, and a signal would disturb their calls."""
        earlier: set[Ticket | None] = set()
        never_free = unpatched("_thread", "allocate_lock", threading.Lock)()
        never_free.acquire()
        while self._watched_pid:
            never_free.acquire(timeout=_REPORT_STACKS_S)  # Under gevent, `sleep` would create a hub here.
            running = self._running.copy()
            for ticket in filter(None, earlier & running.keys()):
                with suppress(OSError):
                    os.write(
                        self._descriptor,
                        msgspec.msgpack.encode(Whereabouts(ticket, running[ticket].read_stack())),
                    )
            earlier = set(running)

    def _on_failure(self, sender: Any, exception: BaseException, einfo: Any, **_: object) -> None:
        running = self._running.get(ticket_in(sender.request.properties))
        if running is not None:  # Celery has cleared the traceback by the time of `task_postrun`.
            running.failure = outcome_of(exception, einfo.traceback)

    def _on_postrun(self, task: Any, state: str | None, retval: object, **_: object) -> None:
        ticket = ticket_in(task.request.properties)
        running = self._running.pop(ticket, None)
        if ticket is None or running is None:
            return
        running.scope.close()
        if state == states.SUCCESS and sys.exception() is None:
            outcome = SUCCESS
        elif isinstance(retval, BaseException):
            outcome = running.failure or outcome_of(retval, acks_late=task.acks_late)
        else:  # The task was killed, or Celery has failed after it. The main process reports that.
            return
        outcome = with_retry(outcome, running.origin)
        try:
            for successor in running.origin.successors:
                self._broker.send_patiently(successor)
        except Exception as error:  # noqa: BLE001 - the task has asked to run again, so requeue it
            outcome = replace(outcome_of(error), requeue=True)
        self.report(Finished(ticket, outcome))
