"""A test cluster that runs the nodes of one or several apps in one process."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Generator, Mapping
from contextlib import AbstractContextManager, AsyncExitStack, contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from importlib import import_module
from operator import attrgetter
from tempfile import TemporaryDirectory
from types import ModuleType, TracebackType
from typing import Any, Self, cast

from msgspec.structs import asdict

from coterie._core.cluster.membership import MembershipBlock
from coterie._core.concurrency.synchronous import on_own_loop
from coterie._core.kernel.runtime import Block, Runtime
from coterie._core.kernel.settings.config import DEFAULT_URL
from coterie._core.node import App, Node, NodeConfig, Ports
from coterie._core.node.blocks import blocks_of
from coterie._core.node.engines import open_engine
from coterie._core.node.moved import serve_moved
from coterie._core.node.moved_log import serve_moved_log
from coterie._core.ports import Durability, Engine, Log, Store
from coterie._core.ports.bindings import Bindings
from coterie._core.ports.clock import Clock
from coterie._core.ports.context import CURRENT, Call, refuse_lost_context
from coterie._core.ranges import in_seconds
from coterie._core.replay.definition import Definitions
from coterie._core.runs.encoding import decode_run
from coterie._core.runs.state import FOREVER_S
from coterie._core.sql.block import TablesBlock
from coterie._core.storage.reading import read_all
from coterie._core.system import SystemEntropy
from coterie._core.tasks.block import WorkflowBlock
from coterie._core.tasks.workflow import Workflow
from coterie.errors import (
    DeadlineExceeded,
    InvalidArgument,
    InvalidConfiguration,
    NotRunning,
    Outcome,
    Unavailable,
)
lazy from coterie.events import Topic

from . import sync_types
from .extensions import check_distinct, gateways_for, settings_for
from .memory.network import MemoryNetwork
from .open_runs import describe_open_runs, skip_backoffs
from .skipping import SkippingClock, next_work_at, unfrozen_loop, wake_workers

_EDGE_TOKEN = "the-edges-of-a-test-cluster"  # noqa: S105
_POLL_S = 0.005
_SKIP_POLL_S = 0.002
_QUIET_CHECKS = 3
"""A check can miss work that moves meanwhile. The next one finds that work, or that a node has begun it."""
_JUST_AFTER_S = 0.002
_GRACE_S = 30.0


class _LinkedLog:
    """A Log that is unreachable while `is_cut()` returns true."""

    def __init__(self, log: Log, is_cut: Callable[[], bool]) -> None:
        self.guarantees = log.guarantees
        self._log = log
        self._is_cut = is_cut

    def __getattr__(self, name: str) -> Callable[..., Awaitable[object]]:
        return partial(self._call, getattr(self._log, name))

    async def _call(
        self, method: Callable[..., Awaitable[object]], *args: object, **options: object
    ) -> object:
        if self._is_cut():
            raise Unavailable("the link to the Log is cut", outcome=Outcome.NOT_APPLIED)
        return await method(*args, **options)


async def _arguments_of_runs(task: Workflow[..., Any]) -> list[dict[str, object]]:
    # Read all run records, because a search by status could miss a run whose status changes meanwhile.
    runs = task._definition.runs()
    found = []
    entries = await read_all(runs.store, f"{runs.keys.records}{task._definition.base}/")
    records = [decode_run(each.value) for each in entries if each.key.endswith("/")]
    for run in sorted(records, key=attrgetter("request.created")):
        if run.request.chunk is None:
            encoded = await runs.payloads(run.path).read(run.request.arguments)
            definition = runs.runtime.bindings[Definitions].get(run.workflow, task._definition)
            found.append(asdict(definition.arguments.decode(encoded)))
    return found


def _topic_helpers() -> ModuleType:
    """Import the helpers for topics late, because an app may not use that extension."""
    return import_module("coterie.events.testing")


def _names_of(nodes: list[Node]) -> list[str]:
    return [node.name for node in nodes]


def _time_to_reach(to: float | timedelta | datetime, now: float) -> float:
    if not isinstance(to, datetime):
        seconds = in_seconds(to)
        if type(seconds) not in {int, float} or not 0 <= seconds <= FOREVER_S / 2:
            raise InvalidArgument(f"advance can skip from 0 seconds to 50 years, got {to!r:.60}")
        return now + seconds
    if to.utcoffset() is None:
        raise InvalidArgument(f"the time {to} has no time zone", hint="use an aware datetime")
    if to.timestamp() < now:
        raise InvalidArgument(f"advance cannot go back to {to}: it is {datetime.fromtimestamp(now, UTC)}")
    return _time_to_reach(to.timestamp() - now, now)


class Cluster:
    """Runs `nodes` nodes of `app` in this process. The app's handles work inside the `async with` block.

        async with Cluster(app, nodes=3) as cluster:
            await shop.buy(order)
            await cluster.kill(0)

    The nodes share one engine and one in-memory network. Calls go through the wire as they do between real
    machines, except for a node's calls to services that it hosts itself. The handles act on the first node
    that is still running, including in the endpoints of a web application that uses `app.asgi().middleware`.

    Each of the `others` gets its own nodes and its own engine, and the apps call each other whatever their
    URLs are. An app with access rules sees its callers as `app:NAME`. To fake an app, pass a small one with
    the same name. `of` and `on` reach the other apps, and `network.cut("web", "billing")` separates two.

    Args:
        app: The app to run.
        *others: Further apps.
        nodes: How many nodes each app has at first.
        lease_s: Seconds after which the work of a killed node is taken over.
        engine: The URL of the shared engine, or `"sqlite"` for a database in a temporary folder. The default
            is the memory engine, or SQLite if the app requires durable writes.
        edge_maps: The maps that `add_edge` may use. The nodes then serve HTTP on loopback.
        processes: With 0, tasks with `process=True` run on threads, where mocks and debuggers can reach them.
        brokers: Whether the nodes connect to the real Kafka, RabbitMQ and schema registries. Otherwise
            external topics stay in the cluster's engine: see `feed` and `published`.
    """

    def __init__(
        self,
        app: App,
        /,
        *others: App,
        nodes: int = 3,
        lease_s: float | timedelta = 1.0,
        engine: str | None = None,
        edge_maps: str = "",
        processes: int | None = None,
        brokers: bool = False,
    ) -> None:
        lease_s = in_seconds(lease_s)
        check_distinct((app, *others))
        self.app = app
        """The app that the cluster runs."""
        self.nodes: list[Node] = []
        """The nodes of that app."""
        self.network: MemoryNetwork = MemoryNetwork()
        """The links between the nodes, which a test can cut and heal by node name.

        In an app with eventual or causal maps, each node also has a link to `"log"`, the engine's Log.
        """
        if nodes < 1:
            raise InvalidConfiguration(f"nodes must be at least 1, got {nodes}")
        self._count = nodes
        self._edge_maps = edge_maps
        self._processes = processes
        self._brokers = brokers
        self._edges: list[Node] = []
        self._lease_s = lease_s
        self._started = 0
        self._progress = 0.0
        self._names: set[str] = set()
        self._clock = SkippingClock()
        self._entropy = SystemEntropy()
        self._url = engine
        self._engine: Engine | None = None
        self._resources: AsyncExitStack = AsyncExitStack()
        self._call: Call = Call("cluster", Bindings())
        """The call context inside the `async with` block. `_use_first_node` points it at a live node."""
        self._others = [
            Cluster(each, nodes=nodes, lease_s=lease_s, engine=engine, processes=processes, brokers=brokers)
            for each in others
        ]
        self._by_app: dict[str, Cluster] = {each.app.name: each for each in (self, *self._others)}
        """The clusters of all apps in the test, by the name of the app."""
        for other in self._others:
            other.network = self.network
            other._by_app = self._by_app
            other._clock = self._clock

    async def __aenter__(self) -> Self:
        refuse_lost_context()
        await self._open()
        self._token = CURRENT.set(self._call)
        return self

    async def _open(self) -> None:
        self._resources.enter_context(unfrozen_loop())
        self.app._presence.tested.append(self._call)
        self._resources.callback(self.app._presence.tested.remove, self._call)
        try:
            for other in self._others:
                await other._open()
                self._resources.push_async_callback(other._close)
            await self._open_engine()
            for _ in range(self._count):
                await self.add()
        except BaseException:
            await self._close()
            raise

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, tb: TracebackType | None
    ) -> None:
        CURRENT.reset(self._token)
        await self._close()

    @property
    def sync(self) -> AbstractContextManager[sync_types.BlockingCluster]:
        """The cluster for code that is not `async`: `with Cluster(app).sync as cluster:`.

        The nodes run in the background, and the methods of `cluster` block.
        """
        return on_own_loop(self, self.app._presence)

    def of(self, app: App) -> Cluster:
        """Return the cluster of one of the test's apps, with which to kill, add or inspect its nodes."""
        found = self._by_app.get(app.name)
        if found is None or found.app is not app:
            raise InvalidConfiguration(
                f"the app {app.name!r} is not in this cluster", hint="pass it to Cluster"
            )
        return found

    async def run_until_idle(self, timeout_s: float | timedelta = 30.0) -> None:
        """Wait until no app has a run that is in progress or due, or an unprocessed event or outbox row.

        Runs that have finished, are parked, or are waiting for a signal or a later time do not count. Nor do
        those that wait for their slots, or whose key is paused. Meanwhile, tasks and steps that have failed
        are retried without their backoff.

        Args:
            timeout_s: The most seconds to wait.

        Raises:
            DeadlineExceeded: Work remained after `timeout_s`. The message lists it, with reasons.
        """
        timeout_s = in_seconds(timeout_s)
        until = self._clock.monotonic() + timeout_s
        quiet = 0
        has_skipped = False
        self._progress = self._total_progress()
        while quiet < _QUIET_CHECKS:
            left: list[str] = []
            for cluster in self._by_app.values():
                if cluster.nodes:
                    with self.on(cluster.nodes[0]):
                        left += await cluster._unfinished(Block)
            if self._has_made_progress() and not left:
                left.append("new runs or events")
            if (left or has_skipped) and self._clock.monotonic() > until:
                what = ", ".join(left) or "a failing step"
                if any(self._clock.sleeping_runs):
                    what += ". Some of it waits for a later time, as for a permit: `advance` skips that"
                raise await self._too_late(f"after {timeout_s:g} s, there is still work: {what}")
            has_skipped = any(await self._in_each_app(skip_backoffs))
            quiet = 0 if left or has_skipped else quiet + 1
            await asyncio.sleep(_POLL_S)

    async def advance(self, to: float | timedelta | datetime, *, timeout_s: float | timedelta = 60.0) -> None:
        """Skip time, and do the work that falls due on the way, in its order.

            await cluster.advance(timedelta(days=3))

        Timers, timeouts, delays, backoffs, schedules, rates and the expiry of map entries follow. Leases,
        retention and `datetime.now()` do not. After 100 ticks of a schedule, further ones count as missed.

        Args:
            to: The seconds to skip, or the time to reach, with its zone.
            timeout_s: The most real seconds that the work may take.

        Raises:
            InvalidArgument: The time would go back.
            NotRunning: The cluster is not running, or shares its engine with other nodes.
            DeadlineExceeded: Work remained after `timeout_s`. The message lists it, with reasons.
        """
        clock = self._clock
        timeout_s = in_seconds(timeout_s)
        self._check_may_skip()
        give_up_at = clock.monotonic() + timeout_s
        clock.skip(0)  # Whoever polls must see what the test has changed.
        # The work that is due now may set timers, which must not miss a part of the time.
        await self._work_until_later(give_up_at, timeout_s)
        target = _time_to_reach(to, clock.time())
        clock.stops.clear()
        while (left_s := target - clock.time()) > 0:
            next_s = await self._work_until_later(give_up_at, timeout_s) - clock.time()
            clock.skip(max(0.0, min(left_s, next_s)) + _JUST_AFTER_S)
            wake_workers(node.runtime for cluster in self._by_app.values() for node in cluster.nodes)
        await self._work_until_later(give_up_at, timeout_s)

    def _check_may_skip(self) -> None:
        if not self.nodes:
            raise NotRunning(
                "advance needs a running test cluster", hint="call it inside `with Cluster(app)`"
            )
        for member in self.nodes[0].runtime.block(MembershipBlock).members:
            if member.name not in self._names:
                raise NotRunning(
                    f"advance cannot move the time of the node {member.name}, which is not in this cluster",
                    hint="give the test an engine of its own",
                )

    async def _work_until_later(self, give_up_at: float, timeout_s: float) -> float:
        """Wait until nothing more can happen at the current time. Return when something next can."""
        quiet = 0
        while True:
            due_at = await self._next_due_at()
            quiet = 0 if self._has_made_progress() or due_at <= self._clock.time() else quiet + 1
            if quiet == _QUIET_CHECKS:
                return due_at
            if self._clock.monotonic() > give_up_at:
                reached = datetime.fromtimestamp(self._clock.time(), UTC)
                raise await self._too_late(f"after {timeout_s:g} s, advance is still at {reached:%F %T} UTC")
            await asyncio.sleep(_SKIP_POLL_S)

    def _has_made_progress(self) -> bool:
        """Return whether a node has begun some work since the last call."""
        before = self._progress
        self._progress = self._total_progress()
        return self._progress != before

    def _total_progress(self) -> float:
        nodes = [node for cluster in self._by_app.values() for node in cluster.nodes]
        return sum(block.progress() for node in nodes for block in node.runtime.blocks)

    async def _next_due_at(self) -> float:
        times = []
        for cluster in self._by_app.values():
            if cluster.nodes:
                with self.on(cluster.nodes[0]):
                    if await cluster._unfinished(Block, besides=WorkflowBlock):
                        return -math.inf
                    times.append(await next_work_at([node.runtime for node in cluster.nodes], self._clock))
        return min([*times, self._clock.next_due_at()])

    async def _too_late(self, message: str) -> DeadlineExceeded:
        lines = [message]
        for sentences in await self._in_each_app(describe_open_runs):
            lines += sentences
        return DeadlineExceeded("\n  ".join(lines))

    async def _in_each_app[E](self, function: Callable[[Runtime], Awaitable[E]]) -> list[E]:
        """Call `function` on the first node of each app that has one, and return the results."""
        results = []
        for cluster in self._by_app.values():
            if cluster.nodes:
                with self.on(cluster.nodes[0]):
                    results.append(await function(cluster.nodes[0].runtime))
        return results

    async def started(
        self, task: Workflow[..., Any], *, timeout_s: float | timedelta = 30.0
    ) -> list[dict[str, object]]:
        """Return the arguments of each run of a task or workflow, as dicts by parameter name, oldest first.

            assert await cluster.started(welcome) == [{"address": "ada@example.org"}]

        This includes runs that are delayed, have finished, or were started with `db.start`, but not the
        inputs of `map`. It waits until the outboxes are delivered, and raises `DeadlineExceeded` if that
        takes more than `timeout_s`. It does not wait for the runs to finish.
        """
        timeout_s = in_seconds(timeout_s)
        with self.on(self.nodes[0]):
            await self._wait_for(partial(self._unfinished, TablesBlock), timeout_s)
            return await _arguments_of_runs(task)

    async def feed[E](
        self,
        topic: Topic[E],
        event: E | bytes,
        *,
        key: str | bytes | None = None,
        headers: Mapping[str, str | bytes] | None = None,
    ) -> None:
        """Add an event to an external topic, as another program would. `published` leaves it out.

        Args:
            topic: A topic of the app that has `at=`.
            event: A value of the topic's type, or the raw bytes of a message, which may be invalid.
            key: Overrides the key that the topic would compute.
            headers: The event's headers, by name.

        Raises:
            InvalidArgument: The topic is not external, or the cluster uses real brokers.
        """
        with self.on(self.nodes[0]):
            await _topic_helpers().feed(topic, event, key, headers or ())

    async def published[E](self, topic: Topic[E], *, timeout_s: float | timedelta = 30.0) -> list[E]:
        """Return the events that the app has published to a topic, oldest first.

        Like `started`, this waits up to `timeout_s` for the outboxes, but not for tasks or handlers.
        """
        timeout_s = in_seconds(timeout_s)
        helpers = _topic_helpers()
        with self.on(self.nodes[0]):
            await self._wait_for(partial(self._unfinished, TablesBlock), timeout_s)
            await self._wait_for(partial(helpers.unrelayed, self.nodes[0].runtime), timeout_s)
            return cast("list[E]", await helpers.published(topic))

    async def _wait_for(self, unfinished: Callable[[], Awaitable[list[str]]], timeout_s: float) -> None:
        until = self._clock.monotonic() + timeout_s
        while left := await unfinished():
            if self._clock.monotonic() > until:
                raise DeadlineExceeded(f"after {timeout_s:g} s, there is still work: {', '.join(left)}")
            await asyncio.sleep(_POLL_S)

    async def _unfinished(self, kind: type[Block], besides: type[Block] | None = None) -> list[str]:
        """Return the unfinished work of the blocks of type `kind`, as the first node sees it."""
        blocks = [
            each
            for each in self.nodes[0].runtime.blocks
            if isinstance(each, kind) and type(each) is not besides
        ]
        work: list[str] = []
        for block in blocks:
            work.extend(await block.unfinished())
        return work

    @property
    def _works_offline(self) -> bool:
        return any(extension.works_offline for extension in self.app._extensions)

    async def _open_engine(self) -> None:
        url = self._url
        if url is None:
            needs = [each.durability for block in blocks_of(self.app) for each in block.requires(self.app)]
            if max(needs, default=Durability.NONE) == Durability.NONE:
                url = "memory:"
        if url in {None, DEFAULT_URL.partition(":")[0]}:
            folder = self._resources.enter_context(TemporaryDirectory(prefix="coterie-"))
            url = NodeConfig(data=folder).engine_url(self.app.name)
        self._engine = await open_engine(url, clock=self._clock, entropy=self._entropy)
        self._resources.push_async_callback(self._engine.close)

    async def _close(self) -> None:
        async with self._resources as stack:
            for node in (*reversed(self.nodes), *self._edges):
                stack.push_async_callback(node.close)
            self.nodes.clear()

    async def add(self, *, zone: str = "", queues: str = "") -> Node:
        """Start one more node and return it. The parameters are the node settings of the same names."""
        self._started += 1
        name = f"{self.app.name}-{self._started}"
        data = NodeConfig().data
        if self._works_offline:  # Each node has a disk of its own.
            data = self._resources.enter_context(TemporaryDirectory(prefix="coterie-"))
        http = "127.0.0.1:0" if self._edge_maps else "off"
        extensions = settings_for(self.app, edge_maps=self._edge_maps)
        # Without a token, the app's rules would treat its edges as anonymous.
        token = _EDGE_TOKEN if self._edge_maps and self.app.authorizer.is_restrictive else ""
        config = NodeConfig(name=name, zone=zone, queues=queues, data=data, http=http, http_token=token)
        return await self._start(replace(config, processes=self._processes, extensions=extensions))

    async def restart(self, node: Node) -> Node:
        """Restart a killed or stopped node with the same name and disk. Return the new `Node`."""
        if node in self._edges:
            return await self._start_edge(node.config)
        return await self._start(
            replace(node.config, http=node.http_address.removeprefix("http://") or "off")
        )

    async def add_edge(self, name: str, sync: str) -> Node:
        """Start an edge node that syncs `sync`, such as `"hours=hall-7/"`.

        Use `on` to run code on the edge.
        """
        if not self._edge_maps:
            raise InvalidConfiguration(
                "this cluster does not accept edge nodes", hint='Cluster(app, edge_maps="hours")'
            )
        urls = ",".join(node.http_address.replace("http", "ws", 1) for node in self.nodes)
        data = self._resources.enter_context(TemporaryDirectory(prefix="coterie-"))
        extensions = settings_for(self.app, edge=urls, edge_token=self.nodes[0].config.http_token, sync=sync)
        return await self._start_edge(
            NodeConfig(name=name, data=data, http="off", lease_s=self._lease_s, extensions=extensions)
        )

    async def _start_edge(self, config: NodeConfig) -> Node:
        node = Node(self.app, config)
        # Use a separate task, because `Node.start` makes its node the current one.
        await asyncio.create_task(node.start())
        self._edges.append(node)
        return node

    @staticmethod
    @contextmanager
    def on(node: Node | App) -> Generator[None]:
        """Make handles act on `node` inside the `with` block. An app stands for its first running node."""
        if isinstance(node, Node):
            call = node._call
        elif node._presence.tested:
            call = node._presence.tested[-1]
        else:
            raise NotRunning(f"no cluster runs the app {node.name!r}", hint="pass it to Cluster")
        with CURRENT.set(call):
            yield

    async def stop(self, index: int) -> Node:
        """Stop a node as SIGTERM would: it drains and leaves the cluster.

        As under Kubernetes, its tasks and steps get a grace period of 30 seconds.
        """
        node = self.nodes.pop(index)
        self._use_first_node()
        with suppress(TimeoutError):
            await asyncio.wait_for(node.drain(), _GRACE_S)
        await node.close()
        self.network.kill(node.name)
        return node

    async def _start(self, config: NodeConfig) -> Node:
        if self._engine is None:
            raise InvalidConfiguration("the cluster has not started", hint="use it within `async with`")
        if self._engine.store is None:
            raise InvalidConfiguration(f"the engine {self._engine.name} cannot store state")
        name = config.name
        self._names.add(name)
        store = await serve_moved(self._engine.store, self.app.name)
        log = await serve_moved_log(self._engine.log, store, self.app.name)
        if log is not None and self._works_offline:
            log = cast("Log", _LinkedLog(log, partial(self.network.is_cut, name, "log")))
        ports = Ports(
            clock=self._clock,
            entropy=self._entropy,
            store=self._store_of(name, store),
            log=log,
            wire=self.network._wire(name, self.app.name),
            engines=(self._engine,),
            is_for_tests=True,
            uses_brokers=self._brokers,
        )
        config = replace(config, listen="memory:0", lease_s=self._lease_s)
        node = Node(self.app, config, ports=ports, blocks=self._gateway_blocks())
        # Save the context, because `Node.start` makes its node the current one.
        token = CURRENT.set(self._call)
        try:
            await node.start()
        except BaseException:
            await ports.wire.close()  # So that another node can start under this name.
            raise
        finally:
            CURRENT.reset(token)
        self.nodes.append(node)
        self._use_first_node()
        return node

    def _gateway_blocks(self) -> list[type[Block]]:
        """Return the blocks that connect a node to the other apps of the test."""
        clusters = self._by_app
        nodes = {name: partial(_names_of, cluster.nodes) for name, cluster in clusters.items()}
        modules = gateways_for([each.app for each in clusters.values()])
        return [module.gateway_block("memory:{}/gateway".format, nodes) for module in modules]

    def _store_of(self, name: str, store: Store) -> Store:
        """Return the Store that the node called `name` uses."""
        return store

    async def kill(self, index: int) -> Node:
        """Kill a node as a crash would: its calls are lost, and its locks are left to expire."""
        node = self.nodes.pop(index)
        self.network.kill(node.name)
        await node.crash()
        self._report_crash(node)
        self._use_first_node()
        return node

    def _report_crash(self, node: Node) -> None:
        """Tell another node of a crash. The memory engine has no file lock or session that would."""
        if self.nodes:
            self.nodes[0].runtime.block(MembershipBlock).liveness.report_crash(node.id)

    def _use_first_node(self) -> None:
        """Point the app's handles at the first node. A dead node must not respond, even in this process."""
        if self.nodes:
            first = self.nodes[0]
            bindings = first._call.bindings.copy()
            bindings[Node, self.app] = first  # This keeps `app.asgi()` from starting a node of its own.
            bindings[Clock] = self._clock  # For a start in a transaction of the user's database.
            self._call.node = first.name
            self._call.bindings = bindings
