"""The Celery bootstep that starts and stops a worker's Coterie node, and receives tasks from it."""

import logging
import os
import shlex
from collections.abc import Callable
from typing import Any, ClassVar

from celery import bootsteps, signals
from celery.concurrency import ALIASES, solo
from celery.exceptions import WorkerShutdown
from celery.platforms import EX_FAILURE, EX_OK
from celery.utils.text import str_to_list
from celery.worker import state
from kombu.utils import json

from coterie.errors import CoterieError

from .broker import BROKERS
from .link import Command, Deliver, Demand, Heartbeat, Reply, Revoke, Stop, Withdraw
from .messages import queue_name
from .node_config import WorkerOptions
from .node_process import NodeProcess
from .options import check_worker, is_coterie_url
from .requests import OpenRequests
from .tracing import Reporter

_log = logging.getLogger("coterie.celery")

_HEARTBEAT_S = 1.0

Callback = Callable[[dict[str, Any]], object]

_command_line: dict[str, Any] = {}
"""The options of `celery worker`. The worker itself does not remember whether it was given `-Q` or `-X`."""
signals.celeryd_init.connect(lambda options, **_: _command_line.update(options), weak=False)


def _queues_in_option(name: str) -> list[str]:
    return [queue_name(queue) for queue in str_to_list(_command_line.get(name)) or ()]


def _given_options(concurrency: int) -> str:
    words = ["-c", str(concurrency)]
    pool = getattr(_command_line.get("pool"), "__module__", "")
    for name in ("gevent", "solo", "threads"):
        if ALIASES[name].startswith(f"{pool}:"):
            words += ["-P", name]
    for flag, name in (("-Q", "queues"), ("-X", "exclude_queues")):
        queues = str_to_list(_command_line.get(name))
        if queues:
            words += [flag, ",".join(queues)]
    return shlex.join(words)


class CoterieNode(bootsteps.StartStopStep):  # type: ignore[misc]
    """The bootstep that runs a Coterie node beside a Celery worker.

    The node starts before the worker's pool does, and exits after the pool has stopped.
    """

    requires: tuple[str, ...] = ("celery.worker.consumer.tasks:Tasks",)

    _by_pid: ClassVar[dict[int, CoterieNode]] = {}

    @classmethod
    def current(cls) -> CoterieNode | None:
        """Return the running bootstep, or None outside the main process of a Celery worker."""
        return cls._by_pid.get(os.getpid())

    # The lifecycle, in the order in which Celery calls it.

    def include_if(self, consumer: Any) -> bool:
        return is_coterie_url(consumer.app.conf.broker_read_url)

    def create(self, consumer: Any) -> None:
        broker = next(each for each in reversed(BROKERS.values()) if each.celery.conf is consumer.app.conf)
        self._consumer = consumer
        try:
            check_worker(consumer.controller)
            broker.check_engine()
            # The worker must know every task that its node claims.
            broker.app._presence.framework.discover()
            self._node = NodeProcess(broker, self._options())
        except CoterieError as error:
            raise SystemExit(f"Coterie cannot be the broker of this worker: {error}") from None
        self._reporter = Reporter(broker, self._node.reports)
        self._requests = OpenRequests(self._reporter, self._pool_size())
        self._queues: set[str] = set()
        self._demand = Demand(0, [], 0)
        self._on_task: Callback | None = None
        self.on_command: Callback | None = None
        self._has_stopped = False
        self._has_lost_node = False
        Reporter.current = self._reporter
        self._by_pid[os.getpid()] = self

    def _options(self) -> WorkerOptions:
        return WorkerOptions(
            hostname=self._consumer.hostname,
            concurrency=max(1, self._pool_size()),
            queues=_queues_in_option("queues"),
            excluded_queues=_queues_in_option("exclude_queues"),
            given=_given_options(self._pool_size()),
            is_solo=isinstance(self._consumer.pool, solo.TaskPool),
        )

    def start(self, consumer: Any) -> None:
        if self._has_stopped:  # After an error, Celery has dropped the tasks that it was holding.
            raise WorkerShutdown(EX_FAILURE)
        consumer.connection.transport.receive = self._receive
        consumer.timer.call_repeatedly(_HEARTBEAT_S, self._send_heartbeat)

    def register_with_event_loop(self, _consumer: object, hub: Any) -> None:
        hub.add_reader(self._node.stream.descriptor, self._receive, 0)

    def stop(self, _consumer: object) -> None:
        self._has_stopped = True
        self._node.stream.send(Stop())

    def shutdown(self, _consumer: object) -> None:
        if self._by_pid.pop(os.getpid(), None) is None:
            return
        if not self._node.wait_for_exit(is_cold=_is_set(state.should_terminate)):
            self._requests.store_receipts()
        self._requests.close()
        self._reporter.close()
        Reporter.current = None

    # What the worker can take.

    def consume(self, queue: str, callback: Callback) -> None:
        """Begin to take tasks from a queue."""
        self._on_task = callback  # All queues lead to the same consumer.
        self._queues = self._queues | {queue}
        self._send_demand()

    def cancel(self, queue: str) -> None:
        """Stop taking tasks from a queue."""
        self._queues = self._queues - {queue}
        self._send_demand()

    def _pool_size(self) -> int:
        worker = self._consumer.controller
        if worker.autoscale:
            return int(getattr(worker, "autoscaler", worker).max_concurrency)
        pool = self._consumer.pool
        if not pool.active:
            return int(pool.limit)
        return int(pool.num_processes)

    def _send_heartbeat(self) -> None:
        self._node.stream.send(Heartbeat())
        self._send_demand()

    def _send_demand(self) -> None:
        """Tell the node how many tasks this worker can hold, and from which queues, if that has changed.

        The number is the pool's size, plus the tasks that wait for a rate limit, up to the prefetch limit.
        """
        size = self._pool_size()
        prefetch = size * max(1, self._consumer.prefetch_multiplier)
        queues = sorted(map(queue_name, self._queues))
        demand = Demand(size + min(self._requests.held, prefetch), queues, size)
        if demand != self._demand:
            self._demand = demand
            self._node.stream.send(demand)

    # Messages from the node.

    def _receive(self, timeout_s: float | None) -> bool:
        """Handle the node's next message. Return False if there was none."""
        try:
            message = self._node.stream.receive(timeout_s)
        except EOFError:
            self._on_node_lost()
            return False
        match message:
            # The node queues a task again if the worker exits without having begun it.
            case Deliver() if self._on_task is not None and not _is_stopping():
                self._requests.deliver(message, self._on_task)
                self._send_demand()
            case Command(content) if self.on_command is not None:
                self.on_command(json.loads(content))
            case Revoke(tag):
                self._requests.revoke(tag, self._consumer.pool)
            case Withdraw(tag):
                self._requests.withdraw(tag)
            case Stop() if not _is_stopping():
                state.should_stop = EX_OK
        return message is not None

    def reply(self, command_id: str, content: str) -> None:
        """Send the worker's reply to a command."""
        self._node.stream.send(Reply(command_id, content))

    def _on_node_lost(self) -> None:
        if not self._has_lost_node:
            self._has_lost_node = True
            _log.critical("the worker's Coterie node has died, so the worker stops after its running tasks")
            state.should_stop = EX_FAILURE
            self._requests.store_receipts()


def _is_stopping() -> bool:
    return _is_set(state.should_stop) or _is_set(state.should_terminate)


def _is_set(flag: object) -> bool:
    """Return whether one of Celery's flags holds an exit status, which may be 0."""
    return flag is not None and flag is not False
