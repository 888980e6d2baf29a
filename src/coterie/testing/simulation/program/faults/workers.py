"""Worker processes for tasks with `process=True`: one for each call, which a fault may kill."""

import asyncio
import signal
import socket
from functools import partial

from coterie._core.kernel.runtime import Block
from coterie._core.processes import Job, WorkerProgram, Workers
from coterie._core.processes.jobs import JobReply, JobRequest
from coterie._core.processes.template import reply_to
from coterie.errors import Outcome, RemoteError

from ...host.process import ProcessState
from ...world import World
from ..checks.exceptions import ExceptionChecker
from .aimed import FaultInjector

_WORKERS = 4
_DURING = "loses a worker process"
_AFTER = "loses a worker process just before its reply"


def workers_block(world: World, injector: FaultInjector, exceptions: ExceptionChecker) -> type[Block]:
    """Return a node component that replaces the node's worker processes with simulated ones."""

    class SimulatedWorkersBlock(Block):
        name = "simulated workers"

        async def open(self) -> None:
            if self.runtime.bindings.get(Workers) is not None:
                self.runtime.bindings[Workers] = _SimulatedWorkers(world, injector, exceptions)

    return SimulatedWorkersBlock


class _SimulatedWorkers(Workers):
    def __init__(self, world: World, injector: FaultInjector, exceptions: ExceptionChecker) -> None:
        super().__init__(_WORKERS, WorkerProgram([], {}))
        self._world = world
        self._injector = injector
        self._exceptions = exceptions

    async def warm(self) -> None:
        """Do nothing, because there is no template."""

    async def _call(self, job: Job, request: JobRequest) -> JobReply:
        host = socket.gethostname()
        name = job.declared.name
        fault = self._injector.draw(host, f"the task {name}", (_DURING, _AFTER), brief=(_DURING, _AFTER))
        replies: list[JobReply] = []
        worker = self._world.spawn(host, _work, job, request, replies, self._exceptions)
        worker.signals[signal.SIGTERM] = signal.SIG_IGN  # It is in a session of its own.
        lives_s = None
        if fault is not None and fault.action == _DURING:
            lives_s = self._world.tape._stream(fault.label).spread(0.0001, 1.0)
        try:
            await asyncio.wait([worker.ended], timeout=lives_s)
        finally:
            worker._end(ProcessState.KILLED)
        if fault is not None or not replies:
            raise RemoteError(f"the worker process of {name} died", outcome=Outcome.UNKNOWN)
        return replies[0]


async def _work(job: Job, request: JobRequest, replies: list[JobReply], exceptions: ExceptionChecker) -> None:
    judge = partial(exceptions.judge, part=f"the task {job.declared.name}", retried=True)
    replies.append(await asyncio.to_thread(reply_to, job, request, judge, is_simulated=True))
