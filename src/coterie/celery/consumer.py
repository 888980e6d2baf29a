"""Executes the runs of Celery tasks on a node, in place of Celery's worker."""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, cast

import msgspec
from billiard.exceptions import Terminated
from celery import states
from celery.exceptions import TimeLimitExceeded, WorkerLostError
from celery.utils.time import rate

from coterie._core.concurrency.synchronous.plain import in_thread
from coterie._core.effects.outages import retry_during_outage
from coterie._core.kernel.runtime import Runtime
from coterie._core.processes import Job, Workers
from coterie._core.tasks.steps import step_here, worker_step
from coterie.errors import RateLimited, RemoteError

from .broker import Broker
from .execution import SOFT_LIMIT, CeleryDelivery, TaskOutcome, execute, needs_process, report, transaction_of
from .messages import CeleryMessage, revocations_of
from .requests import Limits

__all__ = ["ActiveTask", "CeleryConsumer", "CeleryTaskError"]

_LONGEST_WAIT_S = 1.0
"""A task that must wait longer than this for its rate limit releases its slot and is rescheduled."""


class CeleryTaskError(Exception):
    """A Celery task has failed. The message names the task's error, which Celery has logged and stored."""


@dataclass(eq=False)
class ActiveTask:
    """A task that is in progress on this node. `began` is its start time, as a Unix timestamp."""

    delivery: CeleryDelivery
    began: float
    scope: asyncio.Timeout | None = None
    """Set while the task runs in a worker process. Expiring this timeout kills the process."""
    reason: Exception | None = None
    timers: list[asyncio.TimerHandle] = field(default_factory=list)

    def kill(self, reason: Exception) -> None:
        """Kill the task's worker process, failing the task with `reason`. A thread cannot be killed."""
        if self.scope is not None and self.reason is None:
            self.reason = reason
            self.scope.reschedule(0)

    def start_limits(self, limits: Limits) -> None:
        """Start the timers for the task's soft and hard time limits."""

        def interrupt() -> None:
            with suppress(ProcessLookupError):
                os.kill(limits.pid, SOFT_LIMIT)

        kill = partial(self.kill, TimeLimitExceeded(limits.hard_s))
        for seconds, action in ((limits.soft_s, interrupt), (limits.hard_s, kill)):
            if seconds:
                self.timers.append(asyncio.get_running_loop().call_later(seconds, action))


class CeleryConsumer:
    """Executes a broker's messages on one node. `job` executes a message in a worker process.

    The consumer is also the sender of Celery's signals, whose receivers expect `app` and `hostname`.
    """

    def __init__(self, broker: Broker, job: Job, runtime: Runtime) -> None:
        self.broker: Broker = broker
        self.runtime: Runtime = runtime
        self.app: Any = broker.celery
        self._job = job
        self.hostname: str = f"celery@{runtime.name}"
        self.began: float = runtime.ports.clock.time()
        self.active: list[ActiveTask] = []
        self.total: Counter[str] = Counter()
        """How many tasks this node has started, by task name."""
        self._free_at: dict[str, float] = {}
        """For each task name, the time at which the rate limit allows the next start."""
        self._reserved_until: dict[str, float] = {}
        """For each task name, the time until which rescheduled tasks have reserved the rate limit."""

    async def consume(self, message: CeleryMessage) -> str:
        """Execute a message and return its final Celery state. Raises `CeleryTaskError` if it fails."""
        task, step = self.app.tasks[message.task], step_here("a Celery task")
        is_orphaned = step.run.record.ownership.was_interrupted
        delivery = CeleryDelivery(message, self.hostname, is_redelivered=is_orphaned or step.attempt > 1)
        if is_orphaned and not task.acks_late and transaction_of(task) is None:
            lost = WorkerLostError(f"the node that had begun {message.task} has died or stopped")
            outcome = await in_thread(report, self.app, delivery, lost)
        else:
            if await self._is_revoked(message):
                delivery = msgspec.structs.replace(delivery, is_revoked=True)
            else:
                await self._wait_for_rate(task)
            outcome = await self._execute(task, delivery)
        for successor in outcome.successors:
            await retry_during_outage(partial(self.broker.starter(successor).start, successor), self._random)
        if outcome.requeue:  # `RemoteError` is retried, whereas a declared error is not.
            raise RemoteError(outcome.error or "the task has rejected its message")
        if outcome.state == states.FAILURE:
            error = CeleryTaskError(outcome.error)
            error.add_note(outcome.traceback)
            raise error
        return outcome.state

    def _random(self) -> float:
        return self.runtime.ports.entropy.random()

    async def _is_revoked(self, message: CeleryMessage) -> bool:
        return any([await self.broker.revoked.get(key, False) for key in revocations_of(message)])

    async def _wait_for_rate(self, task: Any) -> None:
        """Enforce a task's `rate_limit`. As in Celery, the limit applies to each node separately."""
        if self.app.conf.worker_disable_rate_limits or not (per_s := rate(task.rate_limit)):
            return
        now = asyncio.get_running_loop().time()
        free_at = max(now, self._free_at.get(task.name, now))
        if free_at - now > _LONGEST_WAIT_S:
            back_at = max(free_at, self._reserved_until.get(task.name, now))
            self._reserved_until[task.name] = back_at + 1 / per_s
            raise RateLimited(f"its rate_limit is {task.rate_limit}", retry_after_s=back_at - now)
        self._free_at[task.name] = free_at + 1 / per_s
        await asyncio.sleep(free_at - now)

    async def _execute(self, task: Any, delivery: CeleryDelivery) -> TaskOutcome:
        workers = self.runtime.bindings[Workers]
        wants_process = delivery.message.has_time_limit or needs_process(task)
        self.active.append(active := ActiveTask(delivery, self.runtime.ports.clock.time()))
        self.total[task.name] += 1
        try:
            if wants_process and workers.size and workers.uses_processes:
                return await self._execute_in_process(workers, task, active)
            return await in_thread(execute, self.app, delivery, None)
        finally:
            self.active.remove(active)

    async def _execute_in_process(self, workers: Workers, task: Any, active: ActiveTask) -> TaskOutcome:
        declared, answer = self._job.declared, partial(self.broker.answer, active.start_limits)
        arguments = msgspec.msgpack.encode({"app": self.runtime.app.name, "delivery": active.delivery})
        try:
            async with asyncio.timeout(None) as active.scope:
                result = await workers.run(self._job, arguments, worker_step(), answer=answer)
                return cast("TaskOutcome", declared.result.decode(result))
        except (TimeoutError, RemoteError) as error:
            reason = active.reason or WorkerLostError(str(error))
        finally:
            active.scope = None
            for timer in active.timers:
                timer.cancel()
        if isinstance(reason, WorkerLostError) and transaction_of(task) is not None:
            return TaskOutcome(error=f"WorkerLostError: {reason}", requeue=True)
        outcome = await in_thread(report, self.app, active.delivery, reason)
        return TaskOutcome(states.REVOKED) if isinstance(reason, Terminated) else outcome
