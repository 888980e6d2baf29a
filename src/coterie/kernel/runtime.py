"""`Runtime`: an app at work in this process, made of blocks on top of ports."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

from ..errors import AlreadyExists, CoterieError, InvalidConfiguration
from ..ports import Clock, Engine, Entropy, Log, Store, Wire
from ..ports.background import Background
from ..ports.context import Call
from .block import Block
from .channels import Channels
from .control import Control
from .declarations import Declarations
from .operations import Observer, Operations
from .results import EncryptedResults
from .settings.config import NodeConfig
from .telemetry import Family

if TYPE_CHECKING:
    from ..ports.tls import Credentials

__all__ = ["Ports", "Runtime"]

B = TypeVar("B", bound=Block)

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


class Runtime:
    """The blocks of one node, or of one connection, and what they share.

    `node` says whether others can call it. `timeout_s` is the deadline of calls that have none otherwise.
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
        observers: Iterable[Observer] = (),
        timeout_s: float | None = None,
    ) -> None:
        self.app = app
        self.config = config
        self.ports = ports
        self.node = node
        self.timeout_s = timeout_s
        self.id: str = ports.entropy.identifier()
        """New at each start; the name stays."""
        self.name: str = name or f"{socket.gethostname()[:59]}-{self.id[-4:].lower()}"
        self.lease_s: float = config.lease_s or ports.store.guarantees.lease_s
        """How long a silent node keeps what it holds. The engine's own default outlives a failover."""
        self.address: str = ""
        """Where other nodes reach this one, once it listens."""
        self.http_address: str = ""
        """The base URL of its HTTP gateway, or empty."""
        self.services: tuple[str, ...] = ()
        """The names of the services that it answers."""
        self.workflows: tuple[str, ...] = ()
        """The names of the workflows that it runs, with their versions."""
        self.subscriptions: tuple[str, ...] = ()
        """The groups, with their topics, whose events it handles: `shipping/orders`."""
        self.schemas: dict[str, int] = {}
        """A fingerprint of the type of each topic."""
        self.indexes: tuple[str, ...] = ()
        """The secondary indexes that it declares."""
        self.pending: Callable[[], int] = lambda: 0
        """Returns how many calls it is answering."""
        self.fail: Callable[[CoterieError], None] = lambda _error: None
        """Shuts the node down because it must not continue."""
        self.bindings: dict[object, Any] = {}
        """What handles and blocks find here: by declaration, or by type."""
        self.call: Call = Call(self.name, self.bindings)
        """The root call: handles work in code for which it is the current one."""
        self.operations: Operations = Operations((*observers, *app.observers), ports.clock.monotonic)
        self.results: EncryptedResults | None = None
        """How journals and replies store results, unless as they are."""
        if app.result_keys is not None:
            self.results = EncryptedResults(app.result_keys, ports.entropy)
        self.control: Control = Control()
        self.channels: Channels = Channels(ports.wire)
        self._stack = AsyncExitStack()
        self._stack.push_async_callback(self.channels.close)
        self._deferred: list[Callable[[], Awaitable[object]]] = []
        self._background = Background(ports.entropy.random)
        self.on_datagram: Callable[[bytes, str], None] = _drop
        """Takes what other nodes send without being asked."""
        self.blocks: tuple[Block, ...] = ()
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
        for block in self.blocks:
            self._stack.push_async_callback(block.close)
            await block.open()

    async def prepare(self) -> None:
        """Make ready what answers others, and return before anybody is told of it."""
        for block in self.blocks:
            await block.prepare()

    async def run(self) -> None:
        """Enter the cluster, and begin what the node does by itself."""
        for block in self.blocks:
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

    async def retire(self, timeout_s: float) -> None:
        """Let every block stop taking new work, for at most `timeout_s`."""
        await self._background.stop()
        await asyncio.gather(*(_within(timeout_s, block.retire()) for block in self.blocks))

    async def drain(self, timeout_s: float) -> None:
        """Wait for what was accepted, for at most `timeout_s`."""
        await asyncio.gather(*(_within(timeout_s, block.drain(timeout_s)) for block in self.blocks))

    async def leave(self) -> None:
        """Give back what the blocks hold, as far as the Store answers in time."""
        await _within(_LEAVE_S, self._leave())

    async def _leave(self) -> None:
        for block in reversed(self.blocks):
            with suppress(CoterieError):  # What cannot be given back expires.
                await block.leave()

    async def close(self) -> None:
        """Stop all blocks, the last one first. Idempotent."""
        await self._background.stop()
        await self._stack.aclose()

    async def crash(self) -> None:
        """Stop all blocks, the first one first: those that hold leases can no longer give them back."""
        for block in self.blocks:
            await block.close()

    def datagram(self, body: bytes, peer: str) -> None:
        """Take what another node has sent without being asked."""
        self.on_datagram(body, peer)

    def not_ready(self) -> list[str]:
        """Return why no traffic should come now; empty when the node is ready."""
        return [reason for block in self.blocks for reason in block.not_ready()]

    def status(self) -> Mapping[str, Mapping[str, Any]]:
        """Return what each block says about itself, by its name."""
        return {block.name: status for block in self.blocks if (status := block.status())}

    def collect(self) -> Iterable[Family]:
        """Return the metrics of all blocks."""
        for block in self.blocks:
            yield from block.collect()


def _drop(body: bytes, peer: str) -> None: ...


async def _within(timeout_s: float, work: Any) -> None:
    """Await `work` for at most `timeout_s`; whether it succeeds is not worth an error."""
    with suppress(CoterieError, TimeoutError):
        async with asyncio.timeout(timeout_s):
            await work
