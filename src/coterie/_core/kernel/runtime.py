"""`Runtime`, an app at work in this process, and `Block`, the parts that it is made of."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from functools import cached_property, partial
from typing import Any, ClassVar, TypeVar

import msgspec

from ..errors import AlreadyExists, CoterieError, InvalidConfiguration
from ..ports import Clock, Engine, Entropy, Log, Store, Wire
from ..ports.background import Background
from ..ports.bindings import Bindings
from ..ports.context import Call
from ..ports.rows import Rows
from ..ports.store import Entry
from ..ports.threads import SPARE_THREADS, ProgramThreads, separate_threads
from ..ports.tls import Credentials
from ..ports.usage import Usage
from .channels import Channels
from .declarations import Declarations
from .executions import Supervisor, follow_branches
from .operations import Observer, Operations
from .requirement import Requirement
from .settings.config import NodeConfig
from .synchronous import Presence, follow_threads
from .telemetry import Family, Key, Reading, WorkKind
from .telemetry.audit import AuditLogger
from .telemetry.failures import Failures

__all__ = ["Block", "Ports", "Runtime"]

B = TypeVar("B", bound="Block")

_log = logging.getLogger("coterie.threads")

_LEAVE_S = 5.0
"""How long the blocks may take to give back what they hold."""


class Ports(msgspec.Struct, frozen=True, kw_only=True):
    """Everything outside that a node stands on. `engines` are those to report statistics of."""

    clock: Clock
    entropy: Entropy
    store: Store
    log: Log | None
    wire: Wire
    engines: Sequence[Engine]
    connected: asyncio.Event | None = None
    """Only if the node has started without its engine: is set once the engine is open."""
    credentials: Credentials | None = None
    """What the wire uses for mutual TLS, if anything."""
    rows: Rows | None = None
    """An engine of rows that a test gives to the blocks, in place of one that they open by its URL."""


class Runtime:
    """The blocks of one node, or of one connection, and what they share.

    `node` says whether others can call it. `timeout_s` is the deadline of calls that have none otherwise.
    `fail` shuts the node down when it must not continue.
    """

    address: str = ""
    """Where other nodes reach this one, once it listens."""
    http_address: str = ""
    """The base URL of its HTTP gateway, or empty."""
    workflows: tuple[str, ...] = ()
    """The names of the workflows that it runs, with their versions."""
    units: tuple[str, ...] = ()
    """What becomes `Member.units`."""
    failure: CoterieError | None = None
    """Why the node has shut itself down. A server in which it is mounted keeps running."""
    left_behind: CoterieError | None = None
    """What it could not hand over when it stopped. `coterie run` then exits with this error."""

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
        """Whether it answers HTTP, which it may do without being a member."""
        self.timeout_s = timeout_s
        self.id: str = ports.entropy.identifier()
        """New at each start; the name stays."""
        self.name: str = name or f"{socket.gethostname()[:59]}-{self.id[-4:].lower()}"
        self.lease_s: float = config.lease_s or ports.store.guarantees.lease_s
        """How long a silent node keeps what it holds. The engine's own default outlives a failover."""
        self.addresses: dict[str, str] = {}
        """What becomes `Member.addresses`."""
        self.announced: dict[str, Any] = {}
        """What becomes `Member.announced`."""
        self.versions: dict[str, int] = {}
        """What becomes `Member.versions`. A key names the part in a finding of the doctor."""
        self.fail = fail
        self.threads: ProgramThreads = ProgramThreads(config.threads + SPARE_THREADS)
        """What runs the program's plain functions."""
        self.bindings: Bindings = Bindings(
            {Entropy: ports.entropy, Presence: app.presence, ProgramThreads: self.threads}
        )
        """What handles find on this node."""
        self.call: Call = Call(self.name, self.bindings)
        """The root call: handles work in code for which it is the current one."""
        self.operations: Operations = Operations(observers, ports.clock.monotonic, app.authorizer)
        self.audit: AuditLogger = AuditLogger(ports.clock.monotonic)
        self.bindings[AuditLogger] = self.audit
        self.failures: Failures = Failures(ports.clock.monotonic)
        self.bindings[Operations] = self.operations
        self.bindings[Supervisor] = Supervisor(ports.store, ports.clock, ports.entropy)
        self.answers: dict[str, Callable[[bytes], Coroutine[Any, Any, bytes]]] = {}
        """How this node answers each `Question`, by its target."""
        self.channels: Channels = Channels(ports.wire)
        self._stack = AsyncExitStack()
        self._stack.push_async_callback(self.channels.close)
        self._stack.callback(self.audit.flush)
        self._deferred: list[Callable[[], Awaitable[object]]] = []
        self._background = Background(ports.entropy.random)
        self.blocks: tuple[Block, ...] = ()
        blocks = tuple(blocks)
        self.works_offline: bool = any(block.works_offline for block in blocks)
        """Whether the node is of use while its engine is unreachable."""
        for block in blocks:  # A block may look for those before it.
            self.blocks += (block(self),)

    def block(self, kind: type[B]) -> B:
        """Return the block of this type. Raises `LookupError` if the node has none."""
        for block in self.blocks:
            if isinstance(block, kind):
                return block
        raise LookupError(f"no {kind.__name__} runs here")

    async def open(self) -> None:
        """Make the app's handles work. `close` what was opened, even when this raises."""
        separate_threads()
        follow_threads()
        for block in self.blocks:
            self._stack.push_async_callback(block.close)
            await block.open()
        self.app.presence.running.append(self.call)
        self._stack.callback(self.app.presence.running.remove, self.call)

    @property
    def _serving(self) -> Sequence[Block]:
        return [block for block in self.blocks if self.node or block.serves_without_a_node]

    async def prepare(self) -> None:
        """Start what answers other nodes, before any of them knows of this one."""
        follow_branches()
        for block in self._serving:
            await block.prepare()

    async def run(self) -> None:
        """Enter the cluster, and begin what the node does by itself."""
        for block in self._serving:
            await block.run()
        if self.ports.connected is not None:
            self._background.run("joining the cluster", partial(self._catch_up, self.ports.connected))

    async def with_engine(self, step: Callable[[], Awaitable[object]]) -> None:
        """Do a step of the start that needs the engine; later, if the node has started without it.

        Deferred steps keep their order. One that fails is repeated.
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
        """What makes the attempts at this node's executions."""
        return self.bindings[Supervisor]

    async def retire(self, timeout_s: float) -> None:
        """Let every block stop taking new work, for at most `timeout_s`."""
        await self._background.stop()
        await asyncio.gather(*(_within(timeout_s, block.retire()) for block in self._serving))

    async def drain(self, timeout_s: float) -> None:
        """Wait for what was accepted, for at most `timeout_s`."""
        await asyncio.gather(*(_within(timeout_s, block.drain(timeout_s)) for block in self._serving))

    async def leave(self) -> None:
        """Give back what the blocks hold, as far as the Store answers in time."""
        self.threads.close()
        if self.node and self.threads.attempts:  # Another node would repeat their work beside them.
            _log.warning("threads are still running, so others take over only when the node's lease expires")
        else:
            await _within(_LEAVE_S, self._leave())

    async def _leave(self) -> None:
        for block in reversed(self.blocks):
            with suppress(CoterieError):  # What cannot be given back expires.
                await block.leave()

    async def close(self) -> None:
        """Stop all blocks, the last one first. Idempotent."""
        self.threads.close()
        await self._background.stop()
        await self._stack.aclose()

    async def crash(self) -> None:
        """Stop all blocks, the first one first: those that hold leases can no longer give them back."""
        self.threads.close()
        for block in self.blocks:
            await block.close()

    def pending(self) -> int:
        """Return how many calls the node is answering, and how many steps it is executing."""
        return sum(block.pending for block in self.blocks)

    def not_ready(self) -> list[str]:
        """Return why no traffic should come now; empty when the node is ready."""
        return [reason for block in self._serving for reason in block.not_ready()]

    def status(self) -> Mapping[str, Mapping[str, Any]]:
        """Return what each block says about itself, by its name."""
        return {block.name: status for block in self.blocks if (status := block.status())}

    def collect(self) -> Iterable[Family]:
        """Return the metrics of all blocks."""
        yield self.audit.denials.family()
        for block in self.blocks:
            yield from block.collect()


class Block:
    """What one block does on a node, or in a connection, which only calls.

    Each node makes one instance of each block, and calls the methods below on all of them by their `order`.
    A block overrides those that it needs. Blocks outside the core are subclasses of `Extension`.

        open -> [ prepare -> run -> retire -> drain -> ] leave -> close        [ ]: only on nodes

    A block finds another one with `runtime.block`. Handles find what it offers in `runtime.bindings`.
    """

    name: ClassVar[str]
    """The block's name in `coterie status`."""
    order: ClassVar[int] = 50
    """Blocks with a lower number start earlier and stop later. Membership has 10, maps, locks and schedules
    20, the port for other nodes 35, tasks 40, and own tables 60."""
    works_offline: ClassVar[bool] = False
    """Whether a node with this block stays ready for traffic while it cannot reach the engine."""
    serves_without_a_node: ClassVar[bool] = False
    """Whether the methods in brackets are also called in a process that answers HTTP but is not a member."""
    work: ClassVar[tuple[WorkKind, ...]] = ()
    """The kinds of work in its `readings`."""

    def __init__(self, runtime: Runtime) -> None:
        self.runtime = runtime

    @classmethod
    def requires(cls, app: Declarations) -> Iterable[Requirement]:
        """Return what the declarations of `app` need of the engine. A node checks it before it starts."""
        return ()

    @classmethod
    def retention_s(cls, app: str, config: NodeConfig, entry: Entry) -> float:
        """Return for how long an entry with a lease is kept when the app's data moves to another engine.

        0, the default, is for entries of nodes that run. Entries without a lease always move.
        """
        return 0.0

    async def open(self) -> None:
        """Make the handles of the app work: put what they lead to into `runtime.bindings`."""

    async def prepare(self) -> None:
        """Start what answers other nodes. Handles work already; no other node calls this one yet."""

    async def run(self) -> None:
        """Begin what the node does by itself. It answers calls from now on."""

    async def retire(self) -> None:
        """Take nothing new, and let others take over. Bounded by the time that the node has to drain."""

    async def drain(self, timeout_s: float) -> None:
        """Wait for what was accepted, at most for `timeout_s`."""

    async def leave(self) -> None:
        """Give back what the node holds in the Store, so that nobody has to wait for a lease to expire."""

    async def close(self) -> None:
        """Stop without a word to anyone, as a crash would. Idempotent; also after `open` has failed."""

    @property
    def calls(self) -> int:
        """How many calls the block has answered, or is answering."""
        return 0

    @property
    def pending(self) -> int:
        """How many calls the block is answering, or how many steps it is executing."""
        return 0

    def not_ready(self) -> Iterable[str]:
        """Return why the node should get no traffic now, one sentence a reason."""
        return ()

    def readings(self) -> Iterable[tuple[Key, Reading]]:
        """Return the rate, errors and duration of the block's work. The node asks every few seconds."""
        return ()

    def queues(self) -> Iterable[Usage]:
        """Return how full the block's queues and pools are."""
        return ()

    def collect(self) -> Iterable[Family]:
        """Return the block's other metrics. The node asks only at a scrape or a push."""
        return ()

    def status(self) -> Mapping[str, Any]:
        """Return what `coterie status` shows of the block: plain values by name."""
        return {}

    async def unfinished(self) -> Iterable[str]:
        """Name each piece of work that is under way or due. Tests wait until there is none."""
        return ()


async def _within(timeout_s: float, work: Awaitable[object]) -> None:
    """Await `work` for at most `timeout_s`. A timeout or an error of Coterie is ignored."""
    with suppress(CoterieError, TimeoutError):
        async with asyncio.timeout(timeout_s):
            await work
