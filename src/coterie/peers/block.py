"""The extension that connects an app's nodes to each other."""

import asyncio
import logging
from collections.abc import Coroutine, Iterable
from typing import Any, NoReturn

import msgspec

from coterie._core.cluster.membership import MembershipBlock
from coterie._core.concurrency.background import Background
from coterie._core.errors import CoterieError, NotFound, Outcome
from coterie._core.kernel.declarations import Declarations
from coterie._core.kernel.runtime import Block, Ports, Runtime
from coterie._core.kernel.settings.addresses import advertised
from coterie._core.kernel.settings.config import NodeConfig
from coterie._core.node.extensions import Extension, Network
from coterie._core.ports import Clock, Entropy
from coterie._core.ports.usage import Usage, queues_of
from coterie._core.ports.wire import Failure, Handlers, Listener, Request

from .detection.block import DetectionBlock
from .network import open_credentials, open_wire
from .reachability import Reachability
from .tls.block import TlsBlock
lazy from .tls.reloading import CertificateBlock

_log = logging.getLogger("coterie.node")


class PeersBlock(Extension):
    """Makes an app's nodes listen on a port, call each other, and detect each other's failures.

    Services, actors and replicated maps add this extension themselves. Any other app can opt in with
    `app.use(PeersBlock)`, so that the work of a crashed node moves within a second on every engine.

    The block serves each `NodeRequest` and receives gossip. One other block may handle all remaining targets.
    """

    name = "peers"
    order = 35
    connects_peers = True

    @classmethod
    def network(cls, app: Declarations, config: NodeConfig, clock: Clock, entropy: Entropy) -> Network:
        credentials = open_credentials(app.name, config, clock=clock, entropy=entropy)
        return Network(open_wire(config, entropy=entropy, credentials=credentials), credentials)

    @classmethod
    def arrange(
        cls, blocks: list[type[Block]], config: NodeConfig, ports: Ports, *, node: bool
    ) -> list[type[Block]]:
        blocks = [*blocks, DetectionBlock]
        if ports.credentials is None:
            return blocks
        if ports.credentials.from_key:
            return [TlsBlock, *blocks]

        return [CertificateBlock, *blocks]

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self.fallback: Handlers = Handlers(request=self._refuse, stream=self._refuse, failure=self._failure)
        """The handlers for requests other than a `NodeRequest`. Set this before the block is prepared."""
        self.drained: asyncio.Event = asyncio.Event()
        """Set once the node has responded to every request that it accepted."""
        self._listener: Listener | None = None
        self._reachability = Reachability(runtime, runtime.block(MembershipBlock).membership)
        self._background = Background(runtime.ports.entropy.random)

    async def prepare(self) -> None:
        runtime = self.runtime
        answers = self.runtime.answers
        fallback = self.fallback

        def request(request: Request) -> Coroutine[Any, Any, bytes]:
            answer = answers.get(request.target)
            if answer is None:
                return fallback.request(request)
            return answer(request.body)

        datagram = runtime.block(DetectionBlock).datagram
        handlers = msgspec.structs.replace(fallback, request=request, datagram=datagram)
        self._listener = await runtime.ports.wire.listen(runtime.config.listen, handlers)
        runtime.address = advertised(self._listener.address, runtime.config.advertise)

    def _refuse(self, request: Request) -> NoReturn:
        message = f"the node {self.runtime.name!r} has no handler for {request.target[:200]!r}"
        raise Failure(NotFound.code, message, outcome=Outcome.NOT_APPLIED, refused=True)

    def _failure(self, error: BaseException) -> Failure:
        if not isinstance(error, (CoterieError, Failure)):
            _log.error("a request from another node failed: %r", error, exc_info=error)
        return self.runtime.app._errors.to_failure(error)

    async def run(self) -> None:
        self._background.run("checking this node's address", self._reachability.check)

    async def retire(self) -> None:
        await self._background.stop()

    async def drain(self, timeout_s: float) -> None:
        if self._listener is not None:
            await self._listener.drain(timeout_s)
        self.drained.set()

    async def close(self) -> None:
        await self._background.stop()
        if self._listener is not None:
            await self._listener.close()

    def queues(self) -> Iterable[Usage]:
        return queues_of(self._listener)
