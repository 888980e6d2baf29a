"""`Node`: runs an app as one member of a cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import AsyncExitStack
from typing import NoReturn

from ..errors import CoterieError, InvalidConfiguration
from ..gateway import GatewayConfig, HttpServer
from ..gateway.admin.facts import FACTS, NodeFacts
from ..gateway.app import Gateway
from ..gateway.extension import extensions_of
from ..gateway.operators import ConsoleParts
from ..gateway.server import HttpListener
from ..kernel import Block, NodeConfig, Observer, Ports, Runtime
from ..kernel.settings.addresses import advertised_http
from ..ports import Clock, SharingScope
from ..ports.context import CURRENT, Call
from ..version import __version__
from .contacts import leave_contacts, tell_members
from .extensions import Extensible
from .metrics import NodeMetrics
from .opening import open_runtime
from .settings import configured

__all__ = ["Node"]

_SHUTDOWN_DELAY_S = 8.0
"""By default, HAProxy takes a server out after three failed checks that are two seconds apart."""


class Node:
    """One member: it does the app's work, and answers other nodes on the wire and people over HTTP.

    Call `start`, then `drain` when it is to stop, then `close`. With `close` alone it leaves at once, and
    calls under way are cut off. `ports` are opened from `config` when they are not given; given ones
    stay open when the node closes. `observers` and `blocks` are added to those of the app. If it is not a
    `member`, it only answers HTTP; see `App.asgi`.
    """

    def __init__(
        self,
        app: Extensible,
        config: NodeConfig | None = None,
        *,
        ports: Ports | None = None,
        blocks: Iterable[type[Block]] = (),
        observers: Iterable[Observer] = (),
        member: bool = True,
    ) -> None:
        self.app = app
        self._member = member
        self.config: NodeConfig = configured(app, config or NodeConfig())
        self.runtime: Runtime
        """The blocks at work, from `start` on."""
        self.metrics: NodeMetrics
        self._given = ports
        self._blocks = tuple(blocks)
        self._observers = tuple(observers)
        self._stack = AsyncExitStack()
        self._http: HttpServer | None = None
        self._listeners: list[HttpListener] = []
        self._started = False
        self._draining = False
        self._closed = False
        self._failure: CoterieError | None = None
        self._failed = asyncio.Event()
        self._closing: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Open the engine, start the blocks, join the cluster and serve.

        Raises `InvalidConfiguration`, `Unsupported`, `CorruptData` or `Unavailable`, each of which
        says what to do; whatever was opened is closed again.
        """
        opening = open_runtime(
            self.app,
            self.config,
            self._given,
            self._blocks,
            name=self.config.name,
            node=self._member,
            serves=True,
            observers=self._observers,
            fail=self._fail,
        )
        runtime = self.runtime = await self._stack.enter_async_context(opening)
        self._started = True
        try:
            if not self._member:
                self._check_without_membership()
            self.metrics = NodeMetrics(runtime, lambda: not self.ready())
            self._stack.push_async_callback(self.metrics.close)
            FACTS.answer(runtime, lambda _: self.facts())
            tell_members(runtime)
            CURRENT.set(runtime.call)
            await runtime.prepare()
            if self.config.http != "off":
                await self._start_http()
            await runtime.run()
            self.metrics.start()
            if self._given is None and self._member:
                leave_contacts(runtime)
        except BaseException:
            await self.close()
            raise

    def _check_without_membership(self) -> None:
        guarantees = self.runtime.ports.store.guarantees
        if guarantees.scope is not SharingScope.NETWORK:
            raise InvalidConfiguration(
                f"with member=False, each sandbox would have its own {guarantees.engine}, and lose its data",
                hint="set COTERIE_ENGINE to an engine on a server",
            )

    def open_gateway(self, config: GatewayConfig, *, mounted: bool = True) -> Gateway:
        """Return an ASGI app with the node's HTTP routes. A `mounted` one runs in somebody else's server."""
        extensions = extensions_of(self.runtime)
        pages = ConsoleParts(
            tuple(module for each in extensions for module in each.commands),
            tuple(each.console for each in extensions if each.console is not None),
        )
        gateway = Gateway(self.runtime, config, self.ready, self.metrics.collect, pages, mounted=mounted)
        for extension in extensions:
            gateway.add_routes(extension.routes(gateway))
        return gateway

    async def _start_http(self) -> None:
        config = GatewayConfig.from_table(
            self.config.gateway, address=self.config.http, token=self.config.http_token
        )
        gateway = self.open_gateway(config, mounted=False)
        self._http = HttpServer(gateway, config)
        self.metrics.include(gateway, self._http)
        address = await self._listen(self._http)
        self.runtime.http_address = f"{'https' if config.certificate else 'http'}://{address}"
        for extension in extensions_of(self.runtime):
            for protocol, listener in extension.listeners(gateway).items():
                self.runtime.addresses[protocol] = await self._listen(listener)

    async def _listen(self, listener: HttpListener) -> str:
        await listener.start()
        self._listeners.append(listener)
        self._stack.push_async_callback(listener.close)
        return advertised_http(listener.address, self.config.advertise)

    async def drain(self, timeout_s: float | None = None) -> int:
        """Finish what was accepted, and return how many calls were not finished in time.

        `/readyz` says 503 at once. The node works as usual during the shutdown delay, so that load balancers
        have time to notice. The delay counts towards `timeout_s`.
        """
        if self._draining or not self._started:
            return self.pending
        self._draining = True
        timeout_s = self.config.drain_s if timeout_s is None else timeout_s
        deadline = self.clock.monotonic() + timeout_s

        def left_s() -> float:
            return max(0.0, deadline - self.clock.monotonic())

        if listeners := self._listeners:
            for each in listeners:
                each.end_keep_alive()
            delay_s = self.config.shutdown_delay_s
            if delay_s is None:
                is_balanced = any(each.load_balanced for each in listeners)
                delay_s = min(_SHUTDOWN_DELAY_S, timeout_s / 2) if is_balanced else 0.0
            await asyncio.sleep(min(delay_s, timeout_s))
        await self.runtime.retire(left_s())
        if listeners:
            finishing = (each.finish_requests(left_s()) for each in listeners)
            await asyncio.gather(self.runtime.drain(left_s()), *finishing)
            await asyncio.gather(*(each.drain(left_s()) for each in listeners))
        else:
            await self.runtime.drain(left_s())
        return self.pending

    async def wait_failed(self) -> NoReturn:
        """Wait until the node has shut itself down, and raise the reason.

        That is `AlreadyExists` if another node took its name while it was cut off from the Store, or
        `InvalidConfiguration` if it started without its engine and cannot work with what it finds there.
        """
        await self._failed.wait()
        assert self._failure is not None  # noqa: S101 - it is set before the event
        raise self._failure

    def _fail(self, error: CoterieError) -> None:
        self._failure = error
        if self._started:
            self.runtime.failure = error
        self._closing = asyncio.create_task(self.close())
        self._closing.add_done_callback(lambda _: self._failed.set())

    async def close(self) -> None:
        """Leave the cluster and release everything. Idempotent."""
        if self._closed:
            return
        self._closed = True
        try:
            if self._started:
                await self.runtime.leave()
        finally:  # Whatever the engine does, and also when the caller is cancelled.
            await self._stack.aclose()

    async def crash(self) -> None:
        """Stop as `kill -9` would, as far as that can be done within a process: nothing is said to anyone."""
        self._closed = True
        await self.runtime.crash()
        await self._stack.aclose()

    @property
    def id(self) -> str:
        """New at each start; empty before the first."""
        return self.runtime.id if self._started else ""

    @property
    def wire_address(self) -> str:
        """Where other nodes reach this one."""
        return self.runtime.address if self._started else ""

    @property
    def http_address(self) -> str:
        """The base URL of the HTTP gateway, or empty."""
        return self.runtime.http_address if self._started else ""

    @property
    def console_address(self) -> str:
        """The URL of the console, or empty if it is off."""
        return "" if self._http is None or self._http.gateway.console_off else f"{self.http_address}/console/"

    @property
    def pending(self) -> int:
        """How many calls and steps are in progress."""
        return self.runtime.pending() if self._started else 0

    @property
    def call(self) -> Call:
        """The root call of the node, under which the handles work: `CURRENT.set(node.call)`."""
        return self.runtime.call

    def facts(self) -> NodeFacts:
        """Return the node's account of itself."""
        reasons = tuple(self.ready())
        return NodeFacts(
            id=self.id,
            name=self.name,
            app=self.app.name,
            version=__version__,
            calls=sum(block.calls for block in self.runtime.blocks),
            pending=self.pending,
            uptime_s=round(self.metrics.uptime_s, 3),
            ready=not reasons,
            reasons=reasons,
            engines={engine.name: dict(engine.statistics()) for engine in self.runtime.ports.engines},
            blocks={name: dict(status) for name, status in self.runtime.status().items()},
        )

    @property
    def name(self) -> str:
        return self.runtime.name if self._started else self.config.name

    @property
    def clock(self) -> Clock:
        return self.runtime.ports.clock

    def ready(self) -> Sequence[str]:
        """Return why the node should get no traffic now: empty when it is ready."""
        if self._failure is not None:
            return [self._failure.message]
        if self._draining or self._closed:
            return ["the node is draining"]
        return self.runtime.not_ready()
