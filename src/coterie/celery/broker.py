"""Delivers Celery's task messages and control commands from any process to the nodes."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import cache, cached_property, partial
from typing import Any, ParamSpec, TypeVar

import msgspec
from celery.utils.functional import maybe_list
from kombu.utils import json

from coterie import App, Handle, Queue, Retry, StrongMap, Task, Workflow
from coterie._core.cluster.node_requests import NodeRequest
from coterie._core.concurrency.synchronous.portal import has_loop
from coterie._core.effects.error_registry import ErrorRegistry
from coterie._core.ports.context import current
from coterie._core.processes.link import is_worker_process
from coterie._core.ranges import DAY_S
from coterie._core.runs.client import Runs
from coterie._core.runs.queues import ImplicitQueues, run_queues_of
from coterie._core.runs.starting import Start
from coterie._core.sql.outbox import apply_row, checked_start, of_start
from coterie._core.sql.tables import AnyWorkflow
from coterie._core.tasks.handle import DebouncedHandle
from coterie.errors import CoterieError, InvalidArgument

from . import requests
from .execution import run_name
from .messages import ORIGIN, CeleryMessage, revoked_by

__all__ = ["COMMAND", "Broker", "CeleryTask", "NodeLoop"]

_log = logging.getLogger("coterie.celery")

P = ParamSpec("P")
R = TypeVar("R")

COMMAND = NodeRequest[str, str]("celery.control")
"""Carries a Celery control command and a node's reply, as JSON. Unaddressed nodes reply with ""."""
_REQUEUE_RETRY = Retry(attempts=100)
"""The retry policy for messages that Celery requeues. A task's own retries are new messages instead."""
_BATCH = 100
_REVOKE_TTL_S = 400 * DAY_S
"""How long a revocation is retained. It must outlast the `eta` of the revoked task."""


class NodeLoop:
    """Holds the event loop on which a node or a client connection runs."""

    def __init__(self) -> None:
        self.loop: asyncio.AbstractEventLoop = asyncio.get_running_loop()


@cache
def _sender_threads(_pid: int) -> ThreadPoolExecutor:
    """Return the pool that sends for event loops. A forked child inherits no threads, and needs others."""
    return ThreadPoolExecutor(thread_name_prefix="coterie-celery-sender")


class Broker:
    """The sending half of `CeleryWorker`."""

    def __init__(self, app: App, celery: Any) -> None:
        self.app: App = app
        self.celery: Any = celery
        self.revoked: StrongMap[bool] = app.map("celery-revoked", bool)
        self._tasks: dict[str, CeleryTask] = {}
        app.state(ImplicitQueues).are_allowed = True

    def start(self, run: AnyWorkflow[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Start a Coterie task or workflow from a Celery task, even in a worker process. This blocks."""
        starter: Any = run.options() if isinstance(run, Workflow) else run
        if is_worker_process():
            start = checked_start(self.app.authorizer.enforce, starter, args, kwargs)
            requests.ask(requests.StartRun(of_start(self.app.payload_hook, start).body))
            if start.options.debounce_s:
                return DebouncedHandle(starter.workflow, start.id)
            return Handle(starter.workflow, start.id)
        return starter.workflow.handle(starter.sync.start(*args, **kwargs).id)  # type: ignore[no-any-return]

    # Hooks that a framework integration, such as Django's, may override.

    is_transactional: bool = False
    """Whether `send` joins the open transaction."""

    @property
    def is_under_test(self) -> bool:
        """Whether nodes share a test's connections, so that beat and Celery's worker signals stay off."""
        return False

    def send(self, message: CeleryMessage) -> None:
        """Start the run for a message. This blocks, and is never called on an event loop."""
        if is_worker_process():
            requests.ask(requests.SendMessage(message))
        else:
            self.starter(message).sync.start(message)

    # Methods that the transport calls.

    def publish(self, message: CeleryMessage, headers: dict[str, Any]) -> None:
        """Send a message. If it retries or replaces the running task, hold it until that task finishes."""
        origin = ORIGIN.get()
        if origin is not None and origin.is_replaced_by(headers):
            origin.successors.append(message)
            return
        if origin and origin.is_transaction and not (origin.is_repeatable() or self.is_transactional):
            raise InvalidArgument(
                f"a transaction cannot send {message.task}: a rollback would not take that back",
                hint="link it to the task, or put both into a chain",
            )
        try:
            self._blocking(partial(self.send, message))
        except Exception as error:
            if origin is not None and not isinstance(error, InvalidArgument):
                origin.failure = error
            raise

    def control(self, command: dict[str, Any]) -> list[object]:
        """Send a Celery remote control command to the nodes, and return their replies."""
        text = json.dumps(command)
        if is_worker_process():
            replies = requests.ask(requests.Broadcast(text))
        else:
            replies = self._blocking(lambda: self.app.sync(self.broadcast)(text))
        # Don't mark tasks as revoked from inside a task, where Celery may be about to store a different
        # state, as it does for the body of a failed chord.
        if command["method"] == "revoke" and ORIGIN.get() is None:
            for task_id in maybe_list(command["arguments"]["task_id"]) or ():
                self._blocking(partial(self.celery.backend.mark_as_revoked, task_id, "revoked"))
        return [json.loads(reply) for reply in replies]

    async def broadcast(self, command: str) -> list[str]:
        """Store a JSON command's revocations, send the command to all nodes, and return their replies."""
        runs, keys = current().bindings[Runs], revoked_by(json.loads(command))
        for first in range(0, len(keys), _BATCH):
            await asyncio.gather(
                *(self.revoked.put(key, True, ttl_s=_REVOKE_TTL_S) for key in keys[first : first + _BATCH])
            )
        answers = await COMMAND.ask_all(runs.runtime, command)
        if not answers.answered:
            _log.warning(
                "no node has answered Celery's command. Does this process have their COTERIE_ENGINE?"
            )
        return [reply for reply in answers.answered.values() if reply]

    def _blocking(self, work: Callable[[], R]) -> R:
        """Call `work` and return its result, blocking even on an event loop, as Celery's client does."""
        if not has_loop():
            return work()
        running = [call.bindings.get(NodeLoop) for call in self.app.presence.running]
        if any(each and each.loop is asyncio.get_running_loop() for each in running):
            raise InvalidArgument(
                "Celery's client would block the event loop that Coterie runs on",
                hint="call it on a thread: await asyncio.to_thread(task.delay, ...)",
            )
        return _sender_threads(os.getpid()).submit(self.call_on_sender_thread, work).result()

    def call_on_sender_thread(self, work: Callable[[], R]) -> R:
        """Call `work` for an event loop. The thread is reused, so a subclass may have to clean up."""
        return work()

    def starter(self, message: CeleryMessage) -> Any:
        """Return the Coterie task for a message, with the options that start the message's run."""
        if (queue := self.queues.get(message.queue)) is None:
            raise InvalidArgument(f"there are too many queues for another one, {message.queue!r}")
        options = {"id": message.run_id, "at": message.eta, "queue": queue, "priority": message.priority}
        return self.task(message.task).options(**options)  # type: ignore[arg-type]

    @cached_property
    def queues(self) -> Mapping[str, Queue]:
        """The app's queues. Undeclared queue names are accepted too."""
        return run_queues_of(self.app)

    def task(self, name: str) -> CeleryTask:
        """Return the Coterie task for a Celery task name. The sender need not have imported the task."""
        if name not in self._tasks:
            self._tasks.setdefault(name, self.app.presence.adopt(CeleryTask(self, name)))
        return self._tasks[name]

    async def answer(self, start_limits: Callable[[requests.Limits], None], question: bytes) -> bytes:
        """On a node, handle a request from one of the node's worker processes."""
        answer = requests.NodeReply()
        try:
            match requests.read_request(question):
                case requests.Limits() as limits:
                    start_limits(limits)
                case requests.SendMessage(message):
                    await self.starter(message).start(message)
                case requests.StartRun(row):
                    await apply_row(current().bindings[Runs].runtime, row)
                case requests.Broadcast(command):
                    answer.replies = await self.broadcast(command)
        except CoterieError as error:
            answer.error = error.code, error.message, error.outcome
        return msgspec.msgpack.encode(answer)

    async def consume(self, message: CeleryMessage) -> str:
        """Execute a message on the current node."""
        raise NotImplementedError


async def _signature(message: CeleryMessage) -> str:
    """The signature of every Celery task's run. The result is Celery's state, such as `SUCCESS`."""
    raise NotImplementedError


class CeleryTask(Task[[CeleryMessage], str]):
    """The Coterie task that runs the messages of one Celery task, under the Celery task's name."""

    def __init__(self, broker: Broker, name: str) -> None:
        super().__init__(
            "celery", _signature, retry=_REQUEUE_RETRY, repeatable=True, payload_hook=broker.app.payload_hook
        )
        self.name: str = run_name(name)
        self.base: str = self.name
        self.errors: ErrorRegistry = broker.app.errors
        self._broker = broker

    async def call(self, arguments: dict[str, Any], key: str = "") -> str:
        return await self._broker.consume(**arguments)

    def runs(self) -> Runs:
        return current().bindings[Runs]  # Only the nodes that run this task need to declare it.

    def to_start(self, *args: Any, **options: Any) -> Start:
        # A resent message may have different headers, such as a timestamp, so only its id identifies it.
        return msgspec.structs.replace(super().to_start(*args, **options), digest=b"")
