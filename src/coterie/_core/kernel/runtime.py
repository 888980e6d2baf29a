"""The `Runtime` that runs an app in this process, and the base class of the blocks that it consists of."""

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from functools import cached_property, partial
from typing import Any, ClassVar

import msgspec

from ..concurrency.background import Background
from ..concurrency.patches import patch_run_in_executor, patch_thread_pool_submit, patch_thread_start
from ..concurrency.synchronous import Presence
from ..concurrency.thread_slots import ThreadSlots
from ..concurrency.threads import SPARE_THREADS, ProgramThreads
from ..effects import Supervisor, install_task_factory
from ..effects.attempts import OpenAttempts
from ..effects.stalls import StalledWork
from ..errors import AlreadyExists, CoterieError, InvalidConfiguration
from ..ports import Clock, Engine, Entropy, Log, Store, Wire
from ..ports.bindings import Bindings
from ..ports.context import Call
from ..ports.engine import HasFailovers
from ..ports.rows import Rows
from ..ports.store import Entry
from ..ports.tls import Credentials
from ..ports.usage import Usage
from ..ports.wire import NoWire
from ..telemetry import Family, Key, Reading, WorkKind
from ..telemetry.audit import AuditLogger
from ..telemetry.failures import Failures
from .channels import Channels
from .declarations import Declarations
from .inbox import Inbox
from .operations import Observer, Operations
from .requirement import Requirement
from .settings.addresses import this_machine
from .settings.config import NodeConfig

_log = logging.getLogger("coterie.threads")

_EXIT_S = 3.0
"""How long a process with running threads gets to exit, before other nodes repeat their work."""
_LEAVE_S = 5.0
"""How long the blocks may take to release what they hold in the Store."""


class Ports(msgspec.Struct, frozen=True, kw_only=True):
    """A node's interfaces to the outside world. `engines` lists the engines whose statistics are reported."""

    clock: Clock
    entropy: Entropy
    store: Store
    log: Log | None
    wire: Wire = NoWire()
    engines: Sequence[Engine]
    connected: asyncio.Event | None = None
    """Set once the engine is open. None unless the node has started without its engine."""
    credentials: Credentials | None = None
    """The credentials that the wire uses for mutual TLS, if any."""
    rows: Rows | None = None
    """A SQL engine that a test injects into the blocks, replacing the one that they would open by URL."""
    is_for_tests: bool = False
    """Whether the engine belongs to a test cluster or a simulation, so that no database may record it."""
    uses_brokers: bool = True
    """Whether the node may connect to other teams' brokers and schema registries. Tests do so on request."""

    @property
    def store_engine(self) -> object:
        """The Store's engine, to be checked for abilities such as `HasClock`. None until it is open."""
        return next(iter(self.engines), None)

    def count_failovers(self) -> int:
        """Return a number that rises when the Store may have lost its last commits."""
        engine = self.store_engine
        return engine.failovers if isinstance(engine, HasFailovers) else 0


class Runtime:
    """The blocks of one node or client connection, and the state that they share.

    `node` says whether this runtime joins the cluster. `timeout_s` is the default timeout for calls that
    have no deadline. `fail` shuts the node down when it must not continue.
    """

    address: str = ""
    """The address at which other nodes reach this node. Empty unless it listens for peers."""
    http_address: str = ""
    """The base URL of the node's HTTP gateway, or empty."""
    workflows: tuple[str, ...] = ()
    """The names of the workflows that the node runs, with their versions."""
    units: tuple[str, ...] = ()
    """Published as `Member.units`."""
    is_unfit: bool = False
    """Whether the node must claim no runs for now. See `node/hangs.py`."""
    fitness_followers: tuple[Callable[[], None], ...] = ()
    """Called when that changes."""
    failure: CoterieError | None = None
    """The error that made the node shut itself down. A server in which the node is mounted keeps running."""
    left_behind: CoterieError | None = None
    """Describes work that the node could not hand over when it stopped.

    `coterie run` exits with this error.
    """

    def __init__(
        self,
        app: Declarations,
        config: NodeConfig,
        ports: Ports,
        blocks: Iterable[type[Block]],
        *,
        name: str,
        node: bool,
        serves: bool = False,
        observers: Iterable[Observer] = (),
        timeout_s: float | None = None,
        fail: Callable[[CoterieError], None] = lambda _error: None,
    ) -> None:
        self.app = app
        self.config = config
        self.ports = ports
        self.node = node
        self.serves: bool = node or serves
        """Whether this runtime serves HTTP, which it may do without being a cluster member."""
        self.timeout_s = timeout_s
        self.id: str = ports.entropy.identifier()
        """The node's id, which changes at each start, unlike its name."""
        self.name: str = name or f"{socket.gethostname()[:59]}-{self.id[-4:].lower()}"
        self.lease_s: float = config.lease_s
        """How long an unresponsive node keeps its runs, locks and partitions."""
        self.machine: str = this_machine()
        """Published as `Member.machine`."""
        self.addresses: dict[str, str] = {}
        """Published as `Member.addresses`."""
        self.announced: dict[str, object] = {}
        """Published as `Member.announced`."""
        self.versions: dict[str, int] = {}
        """Published as `Member.versions`. The doctor uses each key to name that part of the application."""
        self.fail = fail
        self.threads: ProgramThreads = ProgramThreads(config.threads + SPARE_THREADS)
        """The thread pool that runs the application's plain (non-async) functions."""
        self.thread_slots: ThreadSlots = ThreadSlots(self.threads)
        self.attempts: OpenAttempts = OpenAttempts(self.thread_slots)
        self.bindings: Bindings = Bindings(
            {Entropy: ports.entropy, Presence: app._presence, ProgramThreads: self.threads}
        )
        """The objects that handles look up on this node, by type."""
        self.call: Call = Call(self.name, self.bindings)
        """The root call. Handles work in any code for which this is the current call."""
        self.operations: Operations = Operations(observers, ports.clock.monotonic, app.authorizer)
        self.audit: AuditLogger = AuditLogger(ports.clock.monotonic)
        self.bindings[AuditLogger] = self.audit
        self.failures: Failures = Failures(ports.clock.monotonic)
        self.bindings[Operations] = self.operations
        self.bindings[Supervisor] = Supervisor(ports.store, ports.clock, ports.entropy)
        self.answers: dict[str, Callable[[bytes], Coroutine[Any, Any, bytes]]] = {}
        """This node's handler for each `NodeRequest`, by the request's target."""
        self.inbox: Inbox = Inbox(ports.store, ports.entropy, app, node_id=self.id, handlers=self.answers)
        self.channels: Channels = Channels(ports.wire)
        self._stack = AsyncExitStack()
        self._stack.push_async_callback(self.channels.close)
        self._stack.push_async_callback(self.inbox.close)
        self._stack.callback(self.audit.flush)
        self._deferred: list[Callable[[], Awaitable[object]]] = []
        self._background = Background(ports.entropy.random)
        self._create_blocks(tuple(blocks))

    def _create_blocks(self, blocks: Sequence[type[Block]]) -> None:
        self.blocks: tuple[Block, ...] = ()
        self.works_offline: bool = any(block.works_offline for block in blocks)
        """Whether the node can do useful work while its engine is unreachable."""
        self.has_peers: bool = any(block.connects_peers for block in blocks)
        """Whether this process connects to nodes directly, and not only to the engine."""
        for block in blocks:  # Add blocks one at a time, because a constructor may look up earlier blocks.
            self.blocks += (block(self),)

    def set_unfit(self, *, is_unfit: bool) -> None:
        """Change `is_unfit`."""
        if is_unfit != self.is_unfit:
            self.is_unfit = is_unfit
            for follower in self.fitness_followers:
                follower()

    def block[B: Block](self, kind: type[B]) -> B:
        """Return the block of this type. Raises `LookupError` if the node has none."""
        for block in self.blocks:
            if isinstance(block, kind):
                return block
        raise LookupError(f"{kind.__name__} is not running on this node or connection")

    async def open(self) -> None:
        """Open all blocks, so that the app's handles work. Call `close` afterwards, even if this raises."""
        patch_run_in_executor()
        patch_thread_pool_submit()
        patch_thread_start()
        for block in self.blocks:
            self._stack.push_async_callback(block.close)
            await block.open()
        self.app._presence.running.append(self.call)
        self._stack.callback(self.app._presence.running.remove, self.call)

    @property
    def _serving(self) -> Sequence[Block]:
        return [block for block in self.blocks if self.node or block.serves_without_a_node]

    async def prepare(self) -> None:
        """Start the parts that respond to other nodes, before any other node knows about this node."""
        install_task_factory()
        try:
            for block in self._serving:
                await block.prepare()
        except Exception as error:
            for block in self._serving:
                await block._raise_if_outage(error)
            raise

    async def run(self) -> None:
        """Join the cluster, and start the node's background work."""
        for block in self._serving:
            await block.run()
        if self.ports.connected is not None:
            self._background.run("joining the cluster", partial(self._catch_up, self.ports.connected))

    async def with_engine(self, step: Callable[[], Awaitable[object]]) -> None:
        """Run a startup step that needs the engine, or defer it if the node has started without its engine.

        Deferred steps run in their original order. A deferred step that fails is retried.
        """
        if self.ports.connected is None:
            await step()
        else:
            self._deferred.append(step)

    async def _catch_up(self, connected: asyncio.Event) -> None:
        await connected.wait()
        try:
            while self._deferred:
                await self._deferred[0]()
                del self._deferred[0]
        except (AlreadyExists, InvalidConfiguration) as error:
            self.fail(error)

    @cached_property
    def supervisor(self) -> Supervisor:
        """The supervisor that runs and retries this node's executions."""
        return self.bindings[Supervisor]

    async def retire(self, timeout_s: float) -> None:
        """Make every block stop accepting new work. Waits for at most `timeout_s`."""
        await self._background.stop()
        await asyncio.gather(*(_within(timeout_s, block.retire()) for block in self._serving))

    async def drain(self, timeout_s: float) -> None:
        """Wait for accepted work to finish, for at most `timeout_s`."""
        await asyncio.gather(*(_within(timeout_s, block.drain(timeout_s)) for block in self._serving))

    async def finish_steps(self) -> None:
        """After `drain`, wait for the tasks and steps that are still running, however long they take."""
        for block in self._serving:
            await block._finish_steps()

    async def leave(self) -> None:
        """Release what the blocks hold in the Store, to the extent that the Store responds in time."""
        self.threads.close()
        # Otherwise another node would repeat the work of these threads while they are still running.
        if self.node and self.threads.attempts:
            exit_s = min(_EXIT_S, self.lease_s)
            _log.warning(
                "some work is still running on threads, so other nodes will wait up to %g s for this "
                "process to exit before they take over",
                exit_s,
            )
            await _within(_LEAVE_S, self._leave_later(exit_s))
        else:
            await _within(_LEAVE_S, self._leave())

    async def _leave_later(self, exit_s: float) -> None:
        for block in reversed(self.blocks):
            with suppress(CoterieError):
                await block.leave_later(exit_s)
        await self.inbox.flush()

    async def _leave(self) -> None:
        for block in reversed(self.blocks):
            with suppress(CoterieError):  # Anything that cannot be released expires with its lease.
                await block.leave()
        await self.inbox.flush()

    async def close(self) -> None:
        """Stop all blocks in reverse order. Idempotent."""
        self.threads.close()
        await self._background.stop()
        await self._stack.aclose()

    async def crash(self) -> None:
        """Simulate a crash: stop the blocks in start order, so that they cannot release their leases."""
        self.threads.close()
        await self.inbox.close()
        for block in self.blocks:
            await block.close()

    def pending(self) -> int:
        """Return the number of calls that the node is serving, plus the steps that it is executing."""
        return sum(block.pending for block in self.blocks)

    def not_ready(self) -> list[str]:
        """Return the reasons why the node should not receive traffic. Empty when the node is ready."""
        return [reason for block in self._serving for reason in block.not_ready()]

    def status(self) -> Mapping[str, Mapping[str, Any]]:
        """Return the status of each block, keyed by the block's name."""
        return {block.name: status for block in self.blocks if (status := block.status())}

    def collect(self) -> Iterable[Family]:
        """Return the metrics of all blocks."""
        yield self.audit.denials.family()
        for block in self.blocks:
            yield from block.collect()


class Block:
    """The base class for one feature of a node, or of a client connection, which only makes calls.

    Each node creates one instance of each block, and calls the lifecycle methods below on all blocks, sorted
    by `order`. A block overrides the methods that it needs. Blocks outside the core subclass `Extension`.

        open -> [ prepare -> run -> retire -> drain -> ] leave -> close        [ ]: only on nodes

    A block finds another block with `runtime.block`. It makes objects available to handles by putting them in
    `runtime.bindings`.
    """

    name: ClassVar[str]
    """The block's name in `coterie status`."""
    order: ClassVar[int] = 50
    """Blocks with a lower number start earlier and stop later.

    Membership is 10; maps, locks and schedules are 20; the listener for other nodes is 35; tasks are 40; and
    the application's SQL tables are 60.
    """
    works_offline: ClassVar[bool] = False
    """Whether a node with this block stays ready for traffic while it cannot reach the engine."""
    connects_peers: ClassVar[bool] = False
    """Whether this block makes nodes call each other."""

    serves_without_a_node: ClassVar[bool] = False
    """Whether the node-only lifecycle methods also run in a process that serves HTTP but is not a member."""
    work: ClassVar[tuple[WorkKind, ...]] = ()
    """The kinds of work that the block reports in `readings`."""

    def __init__(self, runtime: Runtime) -> None:
        self.runtime = runtime

    @classmethod
    def requires(cls, app: Declarations) -> Iterable[Requirement]:
        """Return the guarantees that `app` needs from the engine. A node checks them before it starts."""
        return ()

    @classmethod
    def retention_s(cls, app: str, config: NodeConfig, entry: Entry) -> float:
        """Return how long to retain an entry with a lease when the app's data moves to another engine.

        The default of 0 is for entries that belong to running nodes. Entries without a lease are always
        moved.
        """
        return 0.0

    async def open(self) -> None:
        """Make the app's handles work, by putting the objects behind them into `runtime.bindings`."""

    async def prepare(self) -> None:
        """Start the parts that respond to other nodes. Handles already work, but no calls arrive yet."""

    async def _raise_if_outage(self, error: Exception) -> None:
        """Raise `Unavailable` if `error`, which ends the start, is due to an outage of the block's server."""

    async def run(self) -> None:
        """Start the block's background work. From now on, the node serves calls."""

    async def retire(self) -> None:
        """Stop accepting new work, and let other nodes take over. Limited by the node's drain timeout."""

    async def drain(self, timeout_s: float) -> None:
        """Wait for accepted work to finish, for at most `timeout_s`."""

    async def _finish_steps(self) -> None:
        """Implement `Runtime.finish_steps`."""

    async def leave(self) -> None:
        """Release what the node holds in the Store, so that other nodes need not wait for its leases."""

    async def leave_later(self, exit_s: float) -> None:
        """Called in place of `leave` if threads are still at work. The process gets `exit_s` to exit."""

    async def close(self) -> None:
        """Stop without notifying the Store or other nodes, as a crash would.

        Must be idempotent, and must also work after `open` has failed.
        """

    @property
    def calls(self) -> int:
        """How many calls the block has served, including those in progress."""
        return 0

    @property
    def pending(self) -> int:
        """How many calls or steps the block currently has in progress."""
        return 0

    def not_ready(self) -> Iterable[str]:
        """Return the reasons why the node should not receive traffic now, one sentence each."""
        return ()

    def readings(self) -> Iterable[tuple[Key, Reading]]:
        """Return the rate, errors and duration of the block's work. Polled every few seconds."""
        return ()

    def queues(self) -> Iterable[Usage]:
        """Return how full the block's queues and pools are."""
        return ()

    def _stalled(self) -> Iterable[StalledWork]:
        """Return the work on this node that waits without using attempts. The doctor asks for it."""
        return ()

    def _stalled_since(self) -> float | None:
        """Return since when the block's oldest stall has lasted, for the metric."""
        return min((each.stall.since for each in self._stalled()), default=None)

    def collect(self) -> Iterable[Family]:
        """Return the block's other metrics. Called only when metrics are scraped or pushed."""
        return ()

    def status(self) -> Mapping[str, Any]:
        """Return what `coterie status` shows for the block, as plain values by name."""
        return {}

    async def unfinished(self) -> Iterable[str]:
        """Name each piece of work that is in progress or due. Tests wait until the result is empty."""
        return ()

    def progress(self) -> float:
        """Return a number that grows with the work on this node. `unfinished` can miss work that moves."""
        return 0


async def _within(timeout_s: float, work: Awaitable[object]) -> None:
    """Await `work` for at most `timeout_s`, ignoring a timeout or a `CoterieError`."""
    with suppress(CoterieError, TimeoutError):
        async with asyncio.timeout(timeout_s):
            await work
