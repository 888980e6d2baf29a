"""The node of a Celery worker. It also runs the app's own tasks, workflows and schedules."""

import asyncio
import logging
import math
import os
import signal
import socket
from contextlib import suppress
from functools import partial
from typing import NoReturn

import msgspec

from coterie import Node
from coterie._core.cluster.members import ExternalWorker
from coterie._core.cluster.membership import MembershipBlock
from coterie._core.concurrency.background import Background, cancel_and_wait
from coterie._core.concurrency.forks import keep_from_children, keep_signals_from_children
from coterie._core.concurrency.loops import run_async
from coterie._core.concurrency.native import is_under_gevent
from coterie._core.concurrency.stacks import Stack
from coterie._core.effects.attempts import OtherProcess, current_attempt
from coterie._core.kernel.declarations import load
from coterie._core.kernel.runtime import Runtime
from coterie._core.kernel.settings.config import DEFAULT_DRAIN_S
from coterie._core.node.starting import start_despite_outage
from coterie._core.ports.engine import HasConnectionPool
from coterie._core.processes.jobs import NUMBER, framed
from coterie._core.ranges import DAY_S
from coterie._core.runs.client import Runs
from coterie._core.runs.exceptions import RunSuspended
from coterie._core.runs.external_pool import ExternalPool
from coterie._core.runs.ready_queues import EXTERNAL
from coterie._core.runs.state import RunRecord, Status
from coterie._core.runs.writer import RunWriter
from coterie._core.telemetry.log_output import configure
from coterie.errors import CoterieError, InvalidConfiguration, NotRunning

from .broker import Broker
from .consumer import Consumer
from .control import COMMAND, AddressedCommand
from .events import EventBus
from .link import (
    MAX_REPORT_BYTES,
    Began,
    Command,
    Deliver,
    Demand,
    Descriptors,
    Event,
    Finished,
    Reply,
    Report,
    Revoke,
    Started,
    Stop,
    TaskOutcome,
    Ticket,
    ToNode,
    ToWorker,
    Whereabouts,
    Withdraw,
)
from .messages import default_keep_s
from .node_config import WorkerOptions, node_settings, queues_left_out
from .receipts import read_receipt, store_as_owner

_log = logging.getLogger("coterie.celery")

_ACKNOWLEDGE_S = 0.02
"""The delay before the node records that a task has begun. A task that ends sooner needs no such write."""
_MIN_DRAIN_S = 5.0
"""The minimum time that a stopping node gets to store task outcomes after its worker has exited."""
_RETIRE_POLL_S = 0.01
_DRAIN_POLL_S = 0.1

_decode_message = msgspec.msgpack.Decoder(ToNode).decode
_decode_report = msgspec.msgpack.Decoder(Report).decode


class _Delivered(OtherProcess):
    """The progress of a task that the node has delivered to its Celery worker."""

    def __init__(self, limit_s: float) -> None:
        self.has_begun = False
        self.limit_s = limit_s
        self.stack: Stack = ()
        self.outcome: TaskOutcome | None = None
        self.changed = asyncio.Event()

    async def read_stack(self) -> Stack:
        return self.stack


class _Worker:
    """The node's connection to its Celery worker. Sends tasks and commands, and receives their results."""

    def __init__(self, options: WorkerOptions, writer: asyncio.StreamWriter, reports: int) -> None:
        self.is_stopping = asyncio.Event()
        self.has_exited = asyncio.Event()
        self.is_hurried = False
        self._pid = os.getppid()
        self.options = options
        self._writer = writer
        self._reports = socket.socket(fileno=reports)
        self._reports.setblocking(False)
        self._buffer = memoryview(bytearray(MAX_REPORT_BYTES))
        self.pool = ExternalPool()
        self.pool.silent_s = self._silent_s
        self._time = asyncio.get_running_loop().time
        self._heard_at = self._time()
        self._announced: ExternalWorker | None = None
        self._delivered: dict[int, _Delivered] = {}
        self._replies: dict[str, asyncio.Future[str]] = {}
        asyncio.get_running_loop().add_reader(reports, self._read_reports)

    def attach(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self.background = Background(runtime.ports.entropy.random)
        runtime.bindings[ExternalPool] = self.pool
        runtime.bindings[Consumer].executor = self
        COMMAND.answer(runtime, self._pass_command)
        for engine in runtime.ports.engines:
            if isinstance(engine, HasConnectionPool):
                engine.limit_connections(max(self.options.concurrency, runtime.config.threads))

    def on_signal(self, number: int) -> None:
        """Begin to stop. As for Celery, SIGQUIT means a cold shutdown."""
        self.is_stopping.set()
        if number == signal.SIGQUIT:
            self.is_hurried = True

    @property
    def has_died(self) -> bool:
        """Whether the worker's main process is gone, so that nobody is left to kill this one."""
        return os.getppid() != self._pid

    def _silent_s(self) -> float:
        if self.options.is_solo and self._delivered:
            return 0.0
        return self._time() - self._heard_at

    def _on_demand(self, demand: Demand) -> None:
        self.pool.update(demand.slots, demand.queues)
        worker = ExternalWorker(
            self.options.hostname, tuple(demand.queues), demand.pool_size, self.options.given
        )
        if worker != self._announced and not self.is_stopping.is_set():
            self._announced = worker
            self.background.run("announcing the Celery worker", self._announce)

    async def _announce(self) -> None:
        with suppress(CoterieError):  # The next renewal of the lease writes the record again.
            await self._runtime.block(MembershipBlock).membership.update(worker=self._announced)

    def send(self, message: ToWorker) -> None:
        if not self.has_exited.is_set():
            self._writer.write(framed(message))

    async def read_messages(self, reader: asyncio.StreamReader) -> None:
        """Handle the messages from the worker's main process until that process exits."""
        with suppress(EOFError, ConnectionError):
            while True:
                (size,) = NUMBER.unpack(await reader.readexactly(NUMBER.size))
                self._heard_at = self._time()
                match _decode_message(await reader.readexactly(size)):
                    case Demand() as demand:
                        self._on_demand(demand)
                    case Reply(id_, content) if id_ in self._replies and not self._replies[id_].done():
                        self._replies[id_].set_result(content)
                    case Stop():
                        self.is_stopping.set()
        self._read_reports()
        self.pool.update(0, ())
        self.is_stopping.set()
        self.has_exited.set()
        for delivered in self._delivered.values():
            delivered.changed.set()

    def _read_reports(self) -> None:
        with suppress(BlockingIOError, ConnectionError):
            while size := self._reports.recv_into(self._buffer):
                self._on_report(_decode_report(self._buffer[:size]))

    def _on_report(self, report: Report) -> None:
        if isinstance(report, Event):
            self._runtime.bindings[EventBus].publish(report.content)
            return
        delivered = self._delivered.get(report.ticket.tag)
        if delivered is None or delivered.outcome is not None:
            return
        delivered.has_begun = True
        if isinstance(report, Whereabouts):
            delivered.stack = report.stack
        if isinstance(report, Finished):
            delivered.outcome = report.outcome
        delivered.changed.set()

    # Tasks.

    async def last_receipt(self, ticket: Ticket) -> Began | Finished | None:
        return await read_receipt(self._runtime.bindings[Runs], ticket)

    async def execute(
        self, delivery: Deliver, writer: RunWriter, *, at_most_once: bool, limit_s: float
    ) -> TaskOutcome | None:
        if self.is_stopping.is_set():
            await self._give_back()
        ticket = delivery.ticket
        delivered = _Delivered(limit_s)
        if (attempt := current_attempt()) is not None:
            attempt.other_process = delivered
        self._delivered[ticket.tag] = delivered
        self.send(delivery)
        try:
            await delivered.changed.wait()
            if at_most_once and not await self._wait_for_end(delivered, _ACKNOWLEDGE_S):
                await store_as_owner(writer, Began(ticket))
            await self._wait_for_end(delivered, None)
        except BaseException:
            self.background.run("stopping a Celery task", partial(self._take_back, ticket))
            raise
        finally:
            del self._delivered[ticket.tag]
        if not delivered.has_begun:
            await self._give_back()
        return delivered.outcome

    async def _give_back(self) -> NoReturn:
        """Requeue a task that the stopping worker has not begun.

        This first waits for the node's drain to start, because the drain hands over only active runs.
        """
        worker = self._runtime.bindings[Runs].worker
        while worker is not None and not worker.is_leaving:  # noqa: ASYNC110 - the drain is about to begin
            await asyncio.sleep(_RETIRE_POLL_S)
        raise RunSuspended

    async def _wait_for_end(self, delivered: _Delivered, timeout_s: float | None) -> bool:
        """Wait until the task finishes or its worker exits. Return False if `timeout_s` passes first."""
        with suppress(TimeoutError):
            while delivered.outcome is None and not self.has_exited.is_set():
                delivered.changed.clear()
                async with asyncio.timeout(timeout_s):
                    await delivered.changed.wait()
            return True
        return False

    async def _take_back(self, ticket: Ticket) -> None:
        """Tell the worker that this node no longer works on a run."""
        stored = await self._runtime.bindings[Runs].get(ticket.path)
        if stored is not None and (stored.run.status is Status.CANCELLED or _is_being_cancelled(stored.run)):
            self.send(Revoke(ticket.tag))
        else:
            self.send(Withdraw(ticket.tag))

    # Remote control.

    async def _pass_command(self, command: AddressedCommand) -> bytes | None:
        if not command.is_for(self.options.hostname) or self.is_stopping.is_set():
            return None
        payloads = self._runtime.app._payload_hook
        with suppress(TimeoutError, ConnectionError):
            async with asyncio.timeout(command.timeout_s):
                await self._writer.drain()  # A worker with the solo pool reads nothing during a task.
                self.send(Command(payloads.decode(command.content).decode()))
                if command.id is not None:
                    reply = await self._reply_to(command.id)
                    return payloads.encode(reply.encode())
        return None

    async def _reply_to(self, command_id: str) -> str:
        self._replies[command_id] = asyncio.get_running_loop().create_future()
        try:
            return await self._replies[command_id]
        finally:
            self._replies.pop(command_id, None)


def _is_being_cancelled(run: RunRecord) -> bool:
    return run.outcome.cause is not None and not run.has_ended


def serve(broker: Broker, options: WorkerOptions, descriptors: Descriptors) -> None:
    """Run a node until the worker at the other end of the link has exited."""
    for descriptor in descriptors:
        os.set_inheritable(descriptor, False)
        keep_from_children(descriptor)
    load(broker.app)
    run_async(_serve(broker, options, descriptors))


async def _serve(broker: Broker, options: WorkerOptions, descriptors: Descriptors) -> None:
    reader, writer = await asyncio.open_unix_connection(sock=socket.socket(fileno=descriptors.stream))
    worker = _Worker(options, writer, descriptors.reports)
    reading = asyncio.create_task(worker.read_messages(reader))
    # A process manager may signal all processes of the service at once.
    keep_signals_from_children((signal.SIGTERM, signal.SIGINT, signal.SIGQUIT))
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT):
        asyncio.get_running_loop().add_signal_handler(number, worker.on_signal, number)
    try:
        node = await _start(broker, worker)
    except CoterieError as error:
        worker.send(Started(error=str(error)))
        writer.close()
        await writer.wait_closed()
        return
    worker.send(Started(node.config.drain_s))
    waits = [asyncio.create_task(node.wait_failed()), asyncio.create_task(_drain_with(worker, node))]
    try:
        await next(iter(asyncio.as_completed(waits)))
    finally:
        await cancel_and_wait([reading, *waits])
        await worker.background.stop()
        await node.close()


async def _start(broker: Broker, worker: _Worker) -> Node:
    """Start the node. Like Celery's other brokers, wait for an engine that is not up yet."""
    if is_under_gevent():
        raise InvalidConfiguration(
            "importing the project applies gevent's monkey patches, but a node needs real threads",
            hint="leave that to `celery worker --pool gevent` and `gunicorn --worker-class gevent`",
        )
    broker.attach_worker = worker.attach
    config = node_settings(broker.app, worker.options)
    if config.keep_runs_s is None:
        worker.pool.keep_s = default_keep_s
    configure(config.log_level, config.log_format, config.name, own_process=True)
    left_out = queues_left_out(broker.app, config, worker.options)
    if left_out:
        _log.warning(
            "this worker does not take these queues, because neither -Q nor the setting `queues` "
            "lists them: %s",
            ", ".join(left_out),
        )
    node = await start_despite_outage(lambda: Node(broker.app, config), worker.is_stopping, owns_process=True)
    if node is None:
        raise NotRunning("the worker was told to stop before its node could start")
    return node


async def _drain_with(worker: _Worker, node: Node) -> None:
    """Drain the node once its Celery worker begins to stop. Any limit counts from the worker's exit."""
    await worker.is_stopping.wait()
    worker.send(Stop())
    draining = asyncio.create_task(node.drain(DAY_S))
    finishing = asyncio.create_task(_finish_after(worker, node, draining))
    time = asyncio.get_running_loop().time
    try:
        await worker.has_exited.wait()
        exited_at = time()
        while not finishing.done() and time() < exited_at + _patience_s(worker, node):
            await asyncio.wait([finishing], timeout=_DRAIN_POLL_S)
    finally:
        await cancel_and_wait([finishing, draining])


async def _finish_after(worker: _Worker, node: Node, draining: asyncio.Task[int]) -> None:
    """Wait as long as `Node.drain` would by default, counting from the worker's exit."""
    await worker.has_exited.wait()
    await node._wait_as_configured(
        lambda limit_s: asyncio.wait([draining], timeout=max(limit_s, _MIN_DRAIN_S))
    )


def _patience_s(worker: _Worker, node: Node) -> float:
    """Return the limit that a cold shutdown, or the worker's death, puts on `_finish_after`."""
    if worker.is_hurried:
        local = node.runtime.bindings[Runs].worker
        runs = [] if local is None else local.active_runs()
        has_outcomes_to_store = any(each.routing.pool == EXTERNAL for each in runs)
        return _MIN_DRAIN_S if has_outcomes_to_store else 0.0
    if worker.has_died and node.config.drain_s is None:
        return DEFAULT_DRAIN_S
    return math.inf
