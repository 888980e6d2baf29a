"""Admin operations on locks and elections: list holders and waiters, and force a release."""

from typing import Annotated

import msgspec

from coterie._core.kernel.runtime import Runtime
from coterie._core.locks.inspection import KINDS, LockQueueState, deadlocks, force_release, scan_queues

from .registry import Cli, action, query


class Holder(msgspec.Struct, frozen=True):
    """A task, and the fencing token of its request for a lock."""

    node: str
    task: str
    token: int

    def __str__(self) -> str:
        return f"{self.task or 'a task'} on {self.node or 'a node'}"


class LockRequestInfo(Holder, frozen=True):
    """A request that holds a lock or waits for it."""

    mode: str
    age_s: float
    waits_for: list[int]
    """The fencing tokens of the first 20 requests that block this request."""


class LockSummary(msgspec.Struct, frozen=True):
    """A `lock`, `election`, `rwlock` or `semaphore`. The holder of an election is its leader."""

    kind: str
    name: str
    holders: list[LockRequestInfo]
    waiters: list[LockRequestInfo]


class Locks(msgspec.Struct, frozen=True):
    """All held locks, and a description of each cycle of tasks that wait for each other."""

    locks: list[LockSummary]
    deadlocks: list[str]


@query("locks list", failed=lambda found: found.deadlocks)
async def locks(runtime: Runtime) -> Locks:
    """List locks, elections, read-write locks and semaphores: holders, tokens, waiters and ages.

    Deadlocks are listed below the table, and make the exit code 1.

    Examples:
        coterie locks examples/shop.py
        coterie locks examples/shop.py --json
    """
    queues = await scan_queues(runtime.ports.store, runtime.app.name)
    now = runtime.ports.clock.time()
    return Locks([_summary(queue, now) for queue in queues], list(map(str, deadlocks(queues))))


def _summary(queue: LockQueueState, now: float) -> LockSummary:
    summary = LockSummary(queue.kind, queue.name, [], [])
    holders = {each.id for each in queue.holders}
    for each in queue.requests:
        request = each.request
        ahead = [other.version for other in queue.ahead(each)[:20]]
        age_s = round(max(0.0, now - request.since), 3)
        claim = LockRequestInfo(request.node, request.task, each.version, request.mode.value, age_s, ahead)
        if each.id in holders:
            summary.holders.append(claim)
        else:
            summary.waiters.append(claim)
    return summary


@action(
    "locks release --force",
    title="Take the {kind} {name} from its holder?",
    consequence="The holder finds out within a third of its lease, and may keep working until then. "
    "Only its writes inside the lock's block, or with fence=lease, are refused from now on.",
    done="The {kind} {name} was released.",
    danger="whoever holds the {kind} {name!r} may keep working, and would overlap with the next holder. "
    "The locks of a dead node become free by themselves when its lease ends",
    json="released",
)
async def release_lock(
    runtime: Runtime,
    name: str,
    *,
    kind: Annotated[str, Cli(choices=KINDS)] = "lock",
    token: Annotated[int, msgspec.Meta(ge=1)] | None = None,
) -> list[Holder]:
    """Take the lock NAME away from its holder.

    Options:
        --kind: The kind of lock.
        --token: Release only the request with this token, whether it holds or waits.

    Examples:
        coterie locks release examples/shop.py restock --force
        coterie locks release examples/shop.py restock --token 4711 --force   # one request in the queue
        coterie locks release examples/shop.py billing --kind election --force
    """
    taken = await force_release(runtime.ports.store, runtime.app.name, kind, name, token)
    return [Holder(each.request.node, each.request.task, each.version) for each in taken]
