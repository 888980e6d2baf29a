"""A `Cluster` on the simulator's clock, whose writes can be made to go wrong one by one."""

import asyncio
import inspect
import re
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial, wraps
from typing import Any

import pytest
import servers
from msgspec.structs import replace

from coterie import App, CoterieError, StrongMap
from coterie._core.node import Connection, Node, connect
from coterie._core.ports.store import Commit, Entry, Store
from coterie.errors import Unavailable
from coterie.testing import Cluster
from coterie.testing.simulation import World
from coterie.testing.simulation.world import run

Fault = tuple[str, float]
"""What happens to a write, and for how many seconds:

* `lost`: it takes effect, and its answer is lost;
* `late`: it fails, and takes effect later;
* `slow`: it takes longer;
* `frozen`: its node cannot reach the Store, loses its lease, and then goes ahead with the write;
* `killed`: it takes effect, and its node dies. Another node starts.
"""
_MAX_TEST_S = 900


def simulate(scenario: Callable[[], Awaitable[Any]], seed: int = 0) -> Any:
    """Run `scenario` in virtual time; return its result, or raise its error."""
    ended: list[Any] = []

    async def host() -> None:
        ended.extend(await asyncio.gather(scenario(), return_exceptions=True))

    async def main(world: World) -> None:
        await world.start("host", host)
        await world.wait("host")

    run(main, seed=seed)
    if isinstance(ended[0], BaseException):
        raise ended[0]
    return ended[0]


async def increment(counts: StrongMap[int], key: str, amount: int = 1) -> None:
    """Add to a number in a map, so that a test can tell how often an effect has happened."""
    await counts.update(key, lambda count: count + amount, default=0)


def virtual(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Run an `async` test in virtual time. It fails if it takes more than a quarter of an hour."""

    @wraps(test)
    def run_test(**fixtures: Any) -> None:
        simulate(lambda: asyncio.wait_for(test(**fixtures), _MAX_TEST_S))

    return run_test


def on_cluster(
    app: App, nodes: int = 1, *, needs_virtual_time: bool = False
) -> Callable[[Callable[..., Awaitable[None]]], Callable[..., None]]:
    """Run an `async` test within a `Cluster`, which it gets as `cluster` if it asks.

    The test runs on the memory engine in virtual time, and again on PostgreSQL in real time. A test that
    waits for long, measures time, or sleeps to let something happen `needs_virtual_time`.
    """
    engines = ["memory", pytest.param("postgres", marks=pytest.mark.servers("postgres"))]

    def decorate(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
        parameters = dict(inspect.signature(test).parameters)
        wants_cluster = parameters.pop("cluster", None) is not None

        async def run_within(cluster: Cluster, fixtures: dict[str, Any]) -> None:
            if wants_cluster:
                fixtures["cluster"] = cluster
            async with asyncio.timeout(_MAX_TEST_S), cluster:
                await test(**fixtures)

        @wraps(test)
        def run_test(engine: str = "memory", **fixtures: Any) -> None:
            if engine == "memory":
                simulate(lambda: run_within(Cluster(app, nodes=nodes), fixtures))
            else:
                cluster = Cluster(app, nodes=nodes, lease_s=30, engine=servers.postgres_url())
                asyncio.run(run_within(cluster, fixtures))

        if not needs_virtual_time:
            parameters["engine"] = inspect.Parameter("engine", inspect.Parameter.KEYWORD_ONLY)
            pytest.mark.parametrize("engine", engines)(run_test)
        run_test.__signature__ = inspect.Signature([*parameters.values()])  # type: ignore[attr-defined]
        return run_test

    return decorate


async def deploy(cluster: Cluster, app: App) -> None:
    """Stop all nodes, and start one of another program on the same data."""
    while cluster.nodes:
        await cluster.stop(0)
    cluster.app = app
    await cluster.add()


async def entries(store: Store, app: App) -> list[Entry]:
    """Return all that an app keeps in a Store."""
    found: list[Entry] = []
    while page := (await store.scan(f"{app.name}/", after=found[-1].key if found else "")).entries:
        found += page
    return found


def stores_records(write: str) -> bool:
    """Return whether a write of a `FaultyCluster` adds to the journal of a run that goes on."""
    is_record = re.search(r"/(run|runs/log)/\w[^/]*/[^/]+/(?!answers)[^/ ]*( |$)", write)
    return is_record is not None and not re.search("/runs/(ready|done|failed|cancelled|parked)/", write)


async def until(met: Callable[[], Any], within_s: float = 120.0, *, every_s: float = 0.25) -> None:
    """Wait until `met` returns something true, for up to so many virtual seconds."""
    for _ in range(int(within_s / every_s) + 1):
        found = met()
        if await found if inspect.isawaitable(found) else found:
            return
        await asyncio.sleep(every_s)
    raise AssertionError(f"not within {within_s} s: {inspect.getsource(met).strip()}")


class FaultyCluster(Cluster):
    """Asks `fault` about each write: by the keys that it puts or deletes, or `append` and a topic."""

    block: str | None = None
    """What the keys of a commit must contain to meet faults. By default, a running node's commits all do."""
    news_delay_s = 0.05

    def __init__(self, app: App, nodes: int = 1, lease_s: float = 1.0, *, brokers: bool = False) -> None:
        super().__init__(app, nodes=nodes, lease_s=lease_s, brokers=brokers)
        self.fault: Callable[[str], Fault | None] = lambda _: None
        self.writes: list[str] = []
        self.calls: Counter[str] = Counter()
        self.frozen: dict[str, float] = {}
        self.tasks: list[asyncio.Task[Any]] = []
        self.started: set[str] = set()

    def once(self, part: str, fault: Fault) -> None:
        """Let the next write whose description has `part` meet a fault."""
        left = [fault]
        self.fault = lambda write: left.pop() if left and part in write else None

    @asynccontextmanager
    async def caller(self, **ports: Any) -> AsyncIterator[Connection]:
        """Connect a program that is no node. It has the ports of the first node, except for these."""
        async with connect(self.app, ports=replace(self.nodes[0].runtime.ports, **ports)) as connection:
            yield connection

    async def add(self, **options: Any) -> Node:
        node = await super().add(**options)
        self.started.add(node.name)
        return node

    async def _open_engine(self) -> None:
        await super()._open_engine()
        self.store, self.log = self._engine.store, self._engine.log
        append = self.log.append
        self.log.append = lambda topic, *rest: self.write(
            "", f"append {topic}", partial(append, topic, *rest)
        )

    def _report_crash(self, node: Node) -> None:
        if not node.runtime.has_peers:  # Peers must find out by themselves.
            super()._report_crash(node)

    def _store_of(self, name: str, store: Any) -> Any:
        return _Store(self, name)

    async def write(self, node: str, what: str, apply: Callable[[], Awaitable[int]]) -> int:
        self.writes.append(what)
        kind, seconds = self.fault(what) or ("slow", 0.002)
        if kind == "frozen":
            self.frozen[node] = asyncio.get_running_loop().time() + seconds
        if kind in {"slow", "frozen"}:
            await asyncio.sleep(seconds)
            return await apply()
        self.tasks.append(asyncio.create_task(_later(seconds, apply)))
        if kind == "killed":
            self.tasks.append(asyncio.create_task(_later(0.001, partial(self.replace, node))))
        await asyncio.sleep(0.002)
        raise Unavailable("no answer")

    async def replace(self, name: str = "") -> None:
        """Kill a node, by default the oldest, and start another."""
        names = [node.name for node in self.nodes]
        if names:
            await self.kill(names.index(name) if name in names else 0)
            await self.add()


async def _later(seconds: float, work: Callable[[], Awaitable[object]]) -> None:
    await asyncio.sleep(seconds)
    with suppress(CoterieError):
        await work()


class _Store:
    """The Store as one node reaches it."""

    def __init__(self, cluster: FaultyCluster, node: str) -> None:
        self._cluster, self._node, self._inner = cluster, node, cluster.store
        self.guarantees = self._inner.guarantees

    def __getattr__(self, name: str) -> Any:
        async def call(*args: Any, **options: Any) -> Any:
            self._cluster.calls[name] += 1
            await self._thaw()
            return await getattr(self._inner, name)(*args, **options)

        return call

    async def _thaw(self) -> None:
        await asyncio.sleep(self._cluster.frozen.get(self._node, 0) - asyncio.get_running_loop().time())

    async def commit(self, commit: Commit) -> int:
        await self._thaw()
        what = " ".join((*(put.key for put in commit.puts), *commit.deletes))
        apply = partial(self._inner.commit, commit)
        return await (self._cluster.write(self._node, what, apply) if self._is_exposed(what) else apply())

    def _is_exposed(self, what: str) -> bool:
        if (block := self._cluster.block) is not None:
            return block in what
        return self._node in self._cluster.started

    def watch(self, prefix: str) -> Any:
        return self._inner.watch(prefix) if "/reply/" in prefix else self._delayed_watch(prefix)

    async def _delayed_watch(self, prefix: str) -> Any:
        async with self._inner.watch(prefix) as batches:
            async for batch in batches:
                await self._thaw()
                if self._node in self._cluster.frozen:  # It writes before it hears the news.
                    await asyncio.sleep(self._cluster.news_delay_s)
                yield batch
