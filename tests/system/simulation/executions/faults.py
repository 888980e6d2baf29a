"""Interruptions, and a cluster in which many trials meet their own at the same time.

A trial passes *points*: in its code, and at each read, commit and message that is made for it. A crash is
expensive, so a trial that is due for one stands still, and one death of its node serves all that wait.
"""

import asyncio
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from functools import partial
from random import Random
from typing import Any, NamedTuple

from coterie import App, CoterieError
from coterie._core.node import Node
from coterie._core.ports.store import Commit, Store
from coterie._core.ports.wire import Failure
from coterie.errors import Outcome, Unavailable
from coterie.testing import Cluster
from coterie.testing.memory.network import MemoryNetwork

FAULTS = {
    "code": ("crash", "stall", "error", "outage"),
    "callee": ("crash", "outage"),
    "read": ("refused",),
    "commit": ("refused", "lost", "late", "stall", "crash after", "crash, late"),
    "message": ("vanished", "lost", "late"),
}
"""What can go wrong at each kind of point.

* `stall`: the node stands still until another has taken over, and then goes on;
* `error`, `outage`: the code raises an `OutsideError`, or an `OutsideOutage`;
* `refused`: it is not applied, and the error says so;
* `lost`, `late`, `vanished`: there is no answer, and it is applied at once, later, or never.
"""
_MOST_CRASHES = 4
"""And stalls, of one cluster. After five deaths in a row, an execution is rightly parked."""


class OutsideError(Exception):
    """A passing error of another system. No program catches it."""


class OutsideOutage(Unavailable):
    """The same as an outage. To catch either would be to use a raw value from outside."""


class Fault(NamedTuple):
    """What happens at a point of this kind, once `skip` of them have passed since the previous fault."""

    point: str
    skip: int
    what: str

    def __str__(self) -> str:
        return f"{self.what} at {self.point} {self.skip + 1}"


class Trial:
    """One execution of a program, with its own data and its own faults."""

    def __init__(self, number: int, faults: tuple[Fault, ...], seed: int) -> None:
        self.name = f"trial{number:03}"
        self.faults = faults
        self.met: list[Fault] = []
        self.random = Random(seed)
        self.passed: Counter[str] = Counter()
        """The points since the last fault."""
        self.story: list[str] = []
        self.halts: dict[str, asyncio.Event] = {}
        """What it waits for on a node: a crash, or the end of a stall."""
        self.result: int | None = None
        self.charged: set[int] = set()
        self.started: dict[str, int] = {}
        self.others_turn = asyncio.Semaphore(0)
        self.failures = 0
        """How often the program has raised something that is no outage."""
        self.has_ended = False
        self.has_locked = False
        self.lock_changed_hands = False

    def tell(self, text: str) -> None:
        self.story.append(f"{asyncio.get_running_loop().time():8.3f} {text}")

    def fault_at(self, point: str) -> str:
        """Pass a point, and return what goes wrong there, if anything."""
        self.passed[point] += 1
        for fault in self.faults[len(self.met) :][:1]:
            if fault.point == point and self.passed[point] > fault.skip:
                self.met.append(fault)
                self.passed.clear()
                self.random.seed(f"{self.random.random()} {self.name}")
                self.tell(f"FAULT: {fault}")
                return fault.what
        return ""


TRIAL: ContextVar[Trial | None] = ContextVar("trial", default=None)
"""The trial that the running code works for."""
CLUSTER: ContextVar[TrialCluster] = ContextVar("cluster")


class TrialCluster(Cluster):
    """Has one node for each of `apps`, and gives each trial its faults."""

    def __init__(self, apps: Sequence[App], trials: Mapping[str, Trial]) -> None:
        super().__init__(apps[0], nodes=len(apps))
        self.network = _Network(self)
        self._dead: set[str] = set()
        self._trials = trials
        self._missing = list(apps)
        self._stalls: dict[str, asyncio.Event] = {}
        self._halts: dict[tuple[str, str], asyncio.Event] = {}
        self._crashes = 0
        self._crashing = asyncio.Lock()
        CLUSTER.set(self)
        self._context: Context = copy_context()
        self._tasks: list[asyncio.Task[None]] = []

    async def add(self, **options: Any) -> Node:
        self.app = self._missing.pop(0)
        return await super().add(**options)

    def _store_of(self, name: str, store: Store) -> Any:
        self.store = store
        return _Store(self, name)

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Do something that belongs to no node and no trial."""
        self._tasks.append(self._context.copy().run(asyncio.create_task, work))

    async def settle(self) -> None:
        """Wait for crashes, and for all that is late."""
        while self._tasks:
            await self._tasks.pop()

    def trial_of(self, keys: str) -> Trial | None:
        named = re.search(r"trial\d+", keys)
        return self._trials[named[0]] if named else TRIAL.get()

    async def reach(self, point: str, trial: Trial | None, node: str) -> str:
        """Pass a point on a node, and return what is left to go wrong there. A dead node gets nowhere."""
        for halt in (trial and trial.halts.get(node), self._stalls.get(node)):
            if halt:
                await halt.wait()
        fault = "" if trial is None or node in self._dead else trial.fault_at(point)
        if trial is not None and fault in {"crash", "stall"}:
            await self._halt(trial, node, fault)
            fault = ""
        if node in self._dead:
            raise Unavailable(f"{node} is dead")
        return fault

    async def _halt(self, trial: Trial, node: str, what: str) -> None:
        """Let a trial stand still until its node has crashed, or stalled."""
        if (node, what) not in self._halts:
            if self._crashes == _MOST_CRASHES:
                trial.met.pop()
                trial.faults = ()
                return
            self._crashes += 1
            self._halts[node, what] = asyncio.Event()
            self.spawn(self._strike(node, what))
        trial.halts[node] = self._halts[node, what]
        await trial.halts[node].wait()

    async def _strike(self, node: str, what: str) -> None:
        async with self._crashing:
            if node in self._dead:
                self._halts.pop((node, what)).set()
                return
            await asyncio.sleep(0.4)
            for trial in self._trials.values():
                if not trial.has_ended:
                    trial.tell(f"{node}: {what}")
            if what == "crash":
                self._dead.add(node)
            else:
                self._stalls[node] = self._halts[node, what]
                await asyncio.sleep(2.5)
            self._halts.pop((node, what)).set()
            if what == "crash":
                killed = await self.kill([each.name for each in self.nodes].index(node))
                self._missing.append(killed.app)
                await self.add()

    async def disturb[T](self, fault: str, trial: Trial, node: str, apply: Callable[[], Awaitable[T]]) -> T:
        """Let a commit or a message go wrong."""
        if fault == "refused":
            raise Unavailable("refused", outcome=Outcome.NOT_APPLIED)
        if fault in {"lost", "crash after"}:
            await _later(0, apply)
        elif fault != "vanished":
            self.spawn(_later(trial.random.choice((0.01, 0.2, 0.7, 1.5, 3.0)), apply))
        if fault.startswith("crash") and node not in self._dead:
            await self._halt(trial, node, "crash")
        raise Unavailable("no answer")


async def _later(seconds: float, apply: Callable[[], Awaitable[object]]) -> None:
    await asyncio.sleep(seconds)
    with suppress(CoterieError, Failure):
        await apply()


class _Store:
    """The Store as one node reaches it."""

    def __init__(self, cluster: TrialCluster, node: str) -> None:
        self._cluster, self._node, self._store = cluster, node, cluster.store

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    async def get(self, key: str) -> Any:
        return await self._make("read", key, partial(self._store.get, key))

    async def scan(self, prefix: str, **options: Any) -> Any:
        return await self._make("read", prefix, partial(self._store.scan, prefix, **options))

    async def commit(self, commit: Commit) -> int:
        keys = " ".join((*(put.key for put in commit.puts), *(f"-{key}" for key in commit.deletes)))
        return await self._make("commit", keys, partial(self._store.commit, commit))

    async def renew(self, lease: int) -> None:
        await self._cluster.reach("lease", None, self._node)
        await self._store.renew(lease)

    async def revoke(self, lease: int) -> None:
        await self._cluster.reach("lease", None, self._node)
        await self._store.revoke(lease)

    async def _make[T](self, point: str, keys: str, apply: Callable[[], Awaitable[T]]) -> T:
        cluster = self._cluster
        trial = cluster.trial_of(keys)
        if trial is not None:
            trial.tell(f"    {self._node}: {point} {keys}")
        fault = await cluster.reach(point, trial, self._node)
        if trial is None:
            return await apply()
        if fault:
            return await cluster.disturb(fault, trial, self._node, apply)
        # The time passes on the way there, or on the way back.
        delay_s = trial.random.uniform(-0.004, 0.004)
        if delay_s > 0:
            await asyncio.sleep(delay_s)
        answer = await apply()
        if delay_s < 0:
            await asyncio.sleep(-delay_s)
        return answer


class _Network(MemoryNetwork):
    """Its wires disturb the requests that are made for a trial."""

    def __init__(self, cluster: TrialCluster) -> None:
        super().__init__()
        self._cluster = cluster
        self._stray = super()._wire("stray")
        """Carries late messages, which outlive their senders."""

    def _wire(self, node: str, app: str = "") -> Any:
        wire = super()._wire(node, app)
        connect = wire.connect

        def connect_faulty(address: str) -> Any:
            channel = connect(address)
            channel.request = partial(self._request, node, address, channel.request)
            return channel

        wire.connect = connect_faulty
        return wire

    async def _request(
        self, node: str, address: str, send: Callable[..., Awaitable[bytes]], *request: Any, **options: Any
    ) -> bytes:
        trial = TRIAL.get()
        if trial is not None:
            trial.tell(f"    {node}: message {request[0]}")
            if fault := await self._cluster.reach("message", trial, node):
                astray = partial(self._stray.connect(address).request, *request, **options)
                return await self._cluster.disturb(fault, trial, node, astray)
        return await send(*request, **options)
