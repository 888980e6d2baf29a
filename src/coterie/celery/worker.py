"""The declaration that makes a Coterie app the broker, worker and beat of a Celery app."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from types import ModuleType
from typing import Any, cast

from celery import signals
from celery.app.trace import setup_worker_optimizations
from celery.utils.functional import maybe_list

from coterie import App, Lease, Queue, StrongMap, Task, Workflow
from coterie._core.concurrency.synchronous.plain import in_thread
from coterie._core.concurrency.threads import run_in_own_thread
from coterie._core.node.extensions import Extension
from coterie._core.ports.context import current
from coterie._core.processes import Job, Workers
from coterie._core.processes.link import is_worker_process
from coterie._core.runs.ready_queues import THREADS, WORKERS
from coterie.errors import InvalidConfiguration

from . import requests
from .beat import Beat, LastRun
from .broker import COMMAND, Broker, CeleryTask, NodeLoop
from .consumer import CeleryConsumer, CeleryTaskError
from .control import reply_to
from .execution import CeleryDelivery, TaskOutcome, execute, needs_process
from .messages import CeleryMessage, queue_name
from .options import check_options, log_ignored_options
from .transport import BROKERS

__all__ = ["CeleryWorker"]


class CeleryWorker(Broker):
    """Lets the nodes of `app` run the tasks and the schedule of `celery`, whose `broker_url` is `coterie://`.

        app = App("shop")
        worker = CeleryWorker(app, celery_app)

    Every process that sends tasks must import this declaration. In a Django project, `coterie.django` creates
    the declaration from the settings.
    """

    name = "celery"

    def __init__(self, app: App, celery: Any) -> None:
        app.use(CeleryBlock)
        super().__init__(app, celery)
        app.declare("Celery worker", self, CeleryWorker)
        app.error(CeleryTaskError)
        app.leader("celery-beat")(self._beat)
        app.presence.loaders.append(self.load)
        self.last_runs: StrongMap[LastRun] = app.map("celery-beat", LastRun)
        signature = app.presence.adopt(Task[..., TaskOutcome]("celery", _execute_in_process))
        self.job: Job = Job(signature, _execute_in_process, memory_mb=0)
        """The entry point that a worker process calls for every Celery task."""
        self.job.keeps_workers = True
        self.job.register(app.name)
        self._is_loaded = self._has_initialized = False
        # Every Celery app has this task. Declaring it now tells a node that the app has tasks at all.
        self._declare("celery.backend_cleanup")
        BROKERS.pop(app.name, None)
        BROKERS[app.name] = self

    async def consume(self, message: CeleryMessage) -> str:
        return await current().bindings[CeleryConsumer].consume(message)

    def load(self) -> None:
        """Import and declare the Celery app's tasks, as Celery's worker would, and check its options."""
        if self._is_loaded:
            return
        self.celery.loader.init_worker()
        # This preserves the task's request when a base class overrides `__call__`.
        setup_worker_optimizations(self.celery)
        check_options(self.celery)
        for name, task in self.celery.tasks.items():
            self._declare(name).pool = WORKERS if needs_process(task) else THREADS
        for name in sorted({*map(queue_name, self._named_queues())} - self.app.declared(Queue).keys()):
            self.app.queue(name)
        vars(self).pop("queues", None)
        self.app.presence.imports.update(self._modules())
        self._is_loaded = True

    def initialize(self, hostname: str) -> None:
        """Send Celery's startup signals for a worker and its child processes, once per process."""
        if not (self._has_initialized or self.is_under_test):
            self._has_initialized = True
            sender = _Sender(self.celery, hostname)
            signals.celeryd_init.send(sender=hostname, instance=sender, conf=self.celery.conf, options={})
            signals.worker_init.send(sender=sender)
            signals.celeryd_after_setup.send(sender=hostname, instance=sender, conf=self.celery.conf)
            if is_worker_process() or "prefork" not in str(self.celery.conf.worker_pool):
                signals.worker_process_init.send(sender=None)

    def _declare(self, name: str) -> CeleryTask:
        task = self.task(name)
        task.job = self.job
        if self.app.declared(Workflow).get(task.name) is not task:
            self.app.declare("task", task, Workflow)
        return task

    def _named_queues(self) -> Iterator[str]:
        """Yield the queues that Celery's configuration names. The console lists only these queues."""
        yield from self.celery.amqp.queues
        routes = [
            each for each in maybe_list(self.celery.conf.task_routes) or () if isinstance(each, Mapping)
        ]
        named = [
            route.get("queue") for each in routes for route in each.values() if isinstance(route, Mapping)
        ]
        named += [getattr(task, "queue", None) for task in self.celery.tasks.values()]
        yield from (each for each in named if isinstance(each, str))

    def _modules(self) -> dict[str, str]:
        """Return the modules that worker processes must import to find this declaration and its apps.

        The result maps module names to files.
        """
        wanted = {id(self), id(self.app), id(self.celery)}
        return {
            name: file
            for name, module in sys.modules.copy().items()
            if type(module) is ModuleType and not name.startswith(("celery.", "__mp_"))
            if (file := vars(module).get("__file__"))
            and not wanted.isdisjoint(map(id, [*vars(module).values()]))
        }

    async def _beat(self, lease: Lease) -> None:
        if not self.is_under_test:
            await Beat(self.celery, self.last_runs, lease).run()


@dataclass(eq=False)
class _Sender:
    """Stands in for Celery's worker object as the sender of `worker_init` and related signals."""

    app: Any
    hostname: str
    pool_cls: str = "solo"


def _execute_in_process(app: str, delivery: CeleryDelivery) -> TaskOutcome:
    worker = cast("CeleryWorker", BROKERS[app])
    worker.initialize(delivery.hostname)

    def start_limits(soft_s: float, hard_s: float) -> None:
        requests.ask(requests.Limits(os.getpid(), soft_s, hard_s))

    return execute(worker.celery, delivery, start_limits)


class CeleryBlock(Extension):
    """Loads the Celery tasks before the node starts any run, and sends Celery's worker signals."""

    name = "celery"
    order = 38
    _consumer: CeleryConsumer | None = None

    async def open(self) -> None:
        runtime, worker = self.runtime, self.runtime.app.declared(CeleryWorker)["celery"]
        runtime.bindings[NodeLoop] = NodeLoop()
        if runtime.node:
            await run_in_own_thread(worker.load)
            runtime.bindings[CeleryConsumer] = CeleryConsumer(worker, worker.job, runtime)

    async def prepare(self) -> None:
        consumer = self._consumer = self.runtime.bindings[CeleryConsumer]
        worker = self.runtime.app.declared(CeleryWorker)["celery"]
        workers = self.runtime.bindings[Workers]
        forks = (
            workers.size and workers.uses_processes and any(map(needs_process, worker.celery.tasks.values()))
        )
        if forks and not worker.app.presence.imports:
            raise InvalidConfiguration(
                "a worker process could not import the Celery app",
                hint='declare CeleryWorker at the top level of a module, or set worker_pool = "threads"',
            )
        log_ignored_options(consumer.app)
        await in_thread(worker.initialize, consumer.hostname)
        COMMAND.answer(self.runtime, partial(reply_to, consumer))

    async def run(self) -> None:
        await self._send(signals.worker_ready)

    async def retire(self) -> None:
        await self._send(signals.worker_shutting_down, sig="SIGTERM", how="Warm", exitcode=0)

    async def leave(self) -> None:
        await self._send(signals.worker_shutdown)

    async def _send(self, signal: Any, **details: object) -> None:
        if self._consumer is not None and signal.receivers and not self._consumer.broker.is_under_test:
            await run_in_own_thread(partial(signal.send, sender=self._consumer, **details))
