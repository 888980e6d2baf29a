"""Admin queries on the processes that run tasks, and on the queues that none of them serves."""

import asyncio
import shlex
from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Literal

import msgspec

from coterie._core.cluster.members import ExternalWorker, Member, MemberState, members_of
from coterie._core.kernel.command_line import CommandLine
from coterie._core.kernel.runtime import Runtime
from coterie._core.runs.client import Runs
from coterie._core.runs.queues import DEFAULT, served_as
from coterie._core.runs.ready_queues import EXTERNAL, Need
from coterie._core.runs.search import read_runs
from coterie._core.runs.state import RunRecord, Status

from ..reports.deaths import MissingNode
from ..reports.health import HEALTH, Health, missing_nodes
from .registry import query

_SILENT_S = 30.0
"""A Celery worker reports to its node every second. After this long without a report, it hangs."""
_FRONT = 100
"""How many runs at the front of a queue are examined."""


class WorkerSummary(msgspec.Struct, frozen=True):
    """A Celery worker, or a node that runs tasks without one."""

    name: str
    kind: Literal["celery", "node"]
    queues: list[str]
    """The queues that it serves. For a node, an empty list means all."""
    slots: int
    heard_s: float | None
    """The seconds since it was last heard. None if it does not answer, but its lease has yet to expire."""
    is_silent: bool
    is_dead: bool = False


class UnservedQueue(msgspec.Struct, frozen=True):
    """A queue with waiting runs that no worker takes, and the command that starts such a worker."""

    queue: str
    waiting: int
    command: str
    examples: tuple[str, ...] = ()


class WorkerList(msgspec.Struct, frozen=True):
    """The workers of an app, and the queues that lack one."""

    workers: list[WorkerSummary]
    unserved: list[UnservedQueue]


@query("doctor")
async def list_workers(runtime: Runtime) -> WorkerList:
    """Return the workers, including those that have died and have not been replaced."""
    runs = runtime.bindings.get(Runs)
    if runs is None:
        return WorkerList([], [])
    members = [member for member in members_of(runtime) if member.workflows]
    responses, unserved = await asyncio.gather(
        HEALTH.ask_all(runtime, 0.0, members=members), unserved_queues(runs, members)
    )
    workers = [_summary_of(member, responses.answered.get(member)) for member in members]
    reports = list(responses.answered.values())
    workers += [_dead_summary(each) for each in missing_nodes(reports, members) if each.member.workflows]
    return WorkerList(sorted(workers, key=lambda worker: worker.name), unserved)


def _summary_of(member: Member, health: Health | None) -> WorkerSummary:
    heard_s = None
    is_silent = member.state is not MemberState.DRAINING
    if health is not None:
        heard_s = health.worker_silent_s
        is_silent = has_silent_worker(member, health)
    if member.worker is None:
        return WorkerSummary(member.name, "node", list(member.queues), member.threads, heard_s, is_silent)
    return _celery_summary(member.worker, heard_s, is_silent=is_silent)


def _celery_summary(worker: ExternalWorker, heard_s: float | None, *, is_silent: bool) -> WorkerSummary:
    return WorkerSummary(worker.name, "celery", list(worker.queues), worker.slots, heard_s, is_silent)


def _dead_summary(node: MissingNode) -> WorkerSummary:
    return msgspec.structs.replace(_summary_of(node.member, None), heard_s=node.ago_s, is_dead=True)


def has_silent_worker(member: Member, health: Health) -> bool:
    """Return whether a node's Celery worker hangs. One that is shutting down sends no reports."""
    return member.state is MemberState.SERVING and health.worker_silent_s > _SILENT_S


def serves_queue_of(member: Member, run: RunRecord) -> bool:
    """Return whether a node takes runs of this kind, native or Celery's, from the queue of `run`."""
    queue = served_as(run.routing.queue)
    if run.routing.pool != EXTERNAL:
        return member.serves(queue)
    if member.worker is not None:
        return queue in member.worker.queues
    return run.workflow in member.workflows  # Test clusters announce no worker.


async def unserved_queues(runs: Runs, members: Sequence[Member]) -> list[UnservedQueue]:
    """Return the queues whose first runs include some that none of `members` would take."""
    stranded = defaultdict[str, list[RunRecord]](list)
    fronts = await runs.storage.fronts(_FRONT)
    paths = [front.oldest.path for front in fronts if front.ready.need in {Need.ROOM, Need.SLOT}]
    for run in (await read_runs(runs, paths)).values():
        if not any(serves_queue_of(member, run) for member in members):
            stranded[served_as(run.routing.queue)].append(run)
    if not stranded:
        return []
    waiting = Counter[str]()
    for (queue, status), count in (await runs.storage.count_by_queue()).items():
        if status is Status.QUEUED:
            waiting[served_as(queue)] += count
    return [
        UnservedQueue(queue, waiting[queue], _command_for(runs, first[0]), tuple(run.path for run in first))
        for queue, first in sorted(stranded.items())
    ]


def _command_for(runs: Runs, run: RunRecord) -> str:
    """Return a command that starts a worker for `run`."""
    queue = served_as(run.routing.queue)
    command = runs.runtime.app.state(CommandLine).worker_command()
    if not command:
        return f"coterie run TARGET --queues={shlex.quote(queue)}"
    if queue == DEFAULT and run.routing.pool != EXTERNAL:
        return command
    return f"{command} -Q {shlex.quote(queue)}"
