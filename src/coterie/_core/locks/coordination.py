"""The per-node state of locks and elections, including which task holds which lock."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from ..codec import PLAIN_PAYLOADS, PayloadHook
from ..effects import check_attempt, recording
from ..errors import InvalidArgument
from ..kernel.operations import Operations
from ..kernel.requirement import Requirement
from ..ports.clock import Clock
from ..ports.context import current
from ..ports.entropy import Entropy
from ..ports.store import Store
from .lease import Lease
from .queueing import LockQueues, QueueSpec, held
from .sections import begin_section

__all__ = ["DEFAULT_WAIT_S", "NEEDS", "Coordination", "bound"]

NEEDS = Requirement(what="coordination (locks, elections, schedules)", several_keys=True)
"""The guarantees that all coordination features require of the engine."""

DEFAULT_WAIT_S = 30.0
"""The default time to wait for a lock, in seconds."""


class Coordination:
    """The per-node object through which the handles of locks and elections do their work.

    The locks that a node holds become free `lease_s` seconds after the node dies.
    """

    def __init__(
        self,
        store: Store,
        app: str,
        *,
        clock: Clock,
        entropy: Entropy,
        node: str,
        lease_s: float = 3.0,
        operations: Operations | None = None,
        payload_hook: PayloadHook = PLAIN_PAYLOADS,
    ) -> None:
        self.payload_hook: PayloadHook = payload_hook
        self.store = store
        self.app = app
        self.clock = clock
        self.entropy = entropy
        self.node = node
        self.operations: Operations = operations or Operations()
        self.queues: LockQueues = LockQueues(
            store,
            f"{app}/lock/",
            clock=clock,
            entropy=entropy,
            node=node,
            lease_s=lease_s,
        )
        self._id = entropy.identifier()[-6:].lower()
        self._owners = 0
        self._tasks: WeakKeyDictionary[asyncio.Task[object], _Owner] = WeakKeyDictionary()

    async def acquire(self, spec: QueueSpec, wait_s: float | None = DEFAULT_WAIT_S) -> Lease:
        """Wait for a lock, within the call's deadline and `wait_s`, and return the lease.

        Raises `InvalidArgument` if this task already holds the lock, because the task would wait for itself.
        """
        owner = self._owner()
        owner.leases = [(other, lease) for other, lease in owner.leases if not lease.over]
        same = sum(other.path == spec.path and not lease.lost for other, lease in owner.leases)
        if same >= spec.places:
            raise InvalidArgument(
                f"this task holds {spec} already, so it would wait for itself",
                hint="no lock can be taken twice: pass the lease on to what needs it",
            )
        request = spec
        if wait_s == 0:  # Do not wait for other holders, but give the Store time to answer.
            request = replace(spec, waits=False)
            wait_s = DEFAULT_WAIT_S

        async def take(mark: bytes | None = b"") -> Lease:
            with self.operations.begin("acquire", spec.path, spec) as operation:
                until = _wait_until(wait_s)
                operation.result = lease = await self.queues.acquire(
                    request, until=until, owner=owner.name, mark=mark
                )
            taken.append(lease)
            return lease

        async def take_marked(mark: bytes, again: bool) -> Lease:
            if not spec.reads:
                return await take(None if mark and again else mark)
            lease = await take(None if again else b"")
            await self.queues.bookmark(spec, lease, mark, again=again)
            return lease

        taken: list[Lease] = []
        if (execution := recording()) is None:
            check_attempt()  # The next attempt would mistake this attempt for another holder.
            lease = await take()
        else:
            mark = self.entropy.identifier().encode() if spec.places == 1 else b""
            try:
                lease = await begin_section(execution, str(spec), mark, take_marked)
            except BaseException:
                for each in taken:
                    await self.queues.release(spec, each)
                raise
        owner.leases.append((spec, lease))
        return lease

    async def enter(self, spec: QueueSpec, wait_s: float | None) -> Lease:
        """Acquire a lock for an `async with` block in this task. Use `leave` to exit the block."""
        lease = await self.acquire(spec, wait_s)
        body = AsyncExitStack()
        await body.enter_async_context(held(self.queues, spec, lease))
        self._owner().bodies.append((spec, body))
        return lease

    def leave(self, spec: QueueSpec) -> AsyncExitStack:
        """Remove and return the exit stack of this task's innermost `async with` block on the lock."""
        bodies = self._owner().bodies
        for index in range(len(bodies) - 1, -1, -1):
            if bodies[index][0] == spec:
                return bodies.pop(index)[1]
        raise InvalidArgument(f"this task does not hold {spec}")

    async def release(self) -> None:
        """Release all locks of this node, so that other nodes need not wait for a lease to expire."""
        await self.queues.node_leases.release()

    async def close(self) -> None:
        """Stop without releasing anything in the Store, as a crash would. Idempotent."""
        await self.queues.node_leases.close()

    def _owner(self) -> _Owner:
        task = asyncio.current_task()
        assert task is not None  # noqa: S101 - coroutines run in tasks
        owner = self._tasks.get(task)
        if owner is None:
            self._owners += 1
            owner = self._tasks[task] = _Owner(f"{self.node}:{self._id}:{self._owners}")
        return owner


class _Owner:
    """An asyncio task's identity as a lock owner, and the locks that the task holds."""

    __slots__ = ("bodies", "leases", "name")

    def __init__(self, name: str) -> None:
        self.name = name
        self.leases: list[tuple[QueueSpec, Lease]] = []
        self.bodies: list[tuple[QueueSpec, AsyncExitStack]] = []


def bound() -> Coordination:
    """Return the `Coordination` of the current node.

    Raises `Unsupported` if the engine's reads may be stale, or its commits may be applied partially.
    """
    found = current().bindings[Coordination]
    NEEDS.check(found.store.guarantees)
    return found


def _wait_until(wait_s: float | None) -> float | None:
    """Return the event loop time until which the current call may wait, or None for no limit.

    This is the call's deadline, or `wait_s` from now if that is sooner.
    """
    deadline = current().deadline
    if wait_s is None:
        return deadline
    until = asyncio.get_running_loop().time() + wait_s
    return until if deadline is None else min(until, deadline)
