"""The per-node state of locks and elections, including which task holds which lock."""

import asyncio
from functools import partial
from typing import Literal
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from ..cluster.lease_lifeline import LeaseLifeline
from ..cluster.node_lease import NodeLeases
from ..codec import PayloadHook
from ..effects import check_attempt, recording
from ..errors import InvalidArgument
from ..kernel.operations import Operations
from ..kernel.requirement import Requirement
from ..kernel.runtime import Runtime
from ..ports.clock import Clock
from ..ports.context import current
from ..ports.entropy import Entropy
from ..ports.store import Store
from .lease import Lease
from .queueing import LockQueues, QueueSpec
from .sections import begin_section

NEEDS = Requirement(what="coordination (locks, elections, schedules)", several_keys=True)
"""The guarantees that all coordination features require of the engine."""

WaitTime = float | Literal["auto"] | None
"""How long to wait for a lock: seconds, None for no limit, or `"auto"` for long enough to outlast a crash."""

_MIN_AUTO_WAIT_S = 60.0
_STORE_WAIT_S = 30.0
"""How long a request that does not wait for other holders gives the Store to answer."""


class Coordination:
    """The per-node object through which the handles of locks and elections do their work.

    The locks that a node holds become free at the latest one lease after the node dies.
    """

    def __init__(self, runtime: Runtime) -> None:
        ports = runtime.ports
        self.payload_hook: PayloadHook = runtime.app._payload_hook
        self.store: Store = ports.store
        self.app: str = runtime.app.name
        self.clock: Clock = ports.clock
        self.entropy: Entropy = ports.entropy
        self.node: str = runtime.name
        self.operations: Operations = runtime.operations
        prefix = f"{self.app}/lock/"
        node_leases = NodeLeases(
            ports.store,
            ports.clock,
            ports.entropy,
            runtime.lease_s,
            partial(LeaseLifeline.of, runtime),
            count_failovers=ports.count_failovers,
            prefix=prefix,
        )
        self.queues: LockQueues = LockQueues(
            node_leases, prefix, clock=ports.clock, entropy=ports.entropy, node=self.node
        )
        self._threads = runtime.threads
        self._auto_wait_s = max(_MIN_AUTO_WAIT_S, 2 * runtime.lease_s)
        self._id = ports.entropy.identifier()[-6:].lower()
        self._owners = 0
        self._tasks: WeakKeyDictionary[asyncio.Task[object], _Owner] = WeakKeyDictionary()

    async def acquire(self, spec: QueueSpec, wait_s: WaitTime, *, for_thread: bool) -> Lease:
        """Wait for a lock, within the call's deadline and `wait_s`, and return the lease.

        With `for_thread`, this task acts on behalf of a thread, which is inside the lock until it leaves.
        Raises `InvalidArgument` if this task already holds the lock, because the task would wait for itself.
        """
        owner = self._owner()
        owner.leases = [(other, lease) for other, lease in owner.leases if not lease._over]
        same = sum(other.path == spec.path and not lease.lost for other, lease in owner.leases)
        if same >= spec.permits:
            raise InvalidArgument(
                f"this task already holds {spec}, so it would wait for itself",
                hint="locks are not reentrant: pass the lease to the code that needs it",
            )
        request = spec
        timeout_s = self._auto_wait_s if wait_s == "auto" else wait_s
        if timeout_s == 0:
            request = replace(spec, waits=False)
            timeout_s = _STORE_WAIT_S

        async def take(mark: bytes | None = b"") -> Lease:
            with self.operations.begin("acquire", spec.path, spec) as operation:
                until = _wait_until(timeout_s)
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
            mark = self.entropy.identifier().encode() if spec.permits == 1 else b""
            try:
                lease = await begin_section(execution, str(spec), mark, take_marked)
            except BaseException:
                for each in taken:
                    await self.queues.release(spec, each)
                raise
        if for_thread:
            lease._occupants.holder = self._threads
        owner.leases.append((spec, lease))
        return lease

    async def release(self) -> None:
        """Release this node's locks, except those with a thread inside, which are left to expire."""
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

    __slots__ = ("leases", "name")

    def __init__(self, name: str) -> None:
        self.name = name
        self.leases: list[tuple[QueueSpec, Lease]] = []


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
