"""Runs an app as one member of a cluster."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack
from datetime import timedelta
from typing import NoReturn

lazy from coterie._ops.http import Gateway, GatewayConfig
lazy from coterie._ops.node import REPORTING_BLOCKS, LoopWatchdog, NodeHttp, NodeMetrics

from ..errors import CoterieError, InvalidConfiguration
from ..kernel.operations import Observer
from ..kernel.runtime import Block, Ports, Runtime
from ..kernel.settings.config import DEFAULT_DRAIN_S, NodeConfig
from ..ports import Clock, SharingScope
from ..ports.context import CURRENT, Call
from ..ranges import in_seconds
from ..system.imports import Libraries, import_lazy_modules_of_program
from ..telemetry.log_output import keep_loggers_enabled
from ..version import __version__
from .extensions import Extensible
from .settings import configured
from .status import FACTS, NodeFacts
lazy from .hangs import HangBlock
lazy from .opening import open_runtime

_log = logging.getLogger("coterie.node")

_SHUTDOWN_DELAY_S = 8.0
"""Long enough for HAProxy, which by default removes a server after three failed checks 2 s apart."""


class Node:
    """A cluster member: it runs the app's work, and serves clients over HTTP.

    Call `start` to run the node, and `drain` followed by `close` to stop it. With `close` alone the node
    leaves immediately, and calls in progress are cut off.

    Args:
        app: The app to run.
        config: The node's settings.
        ports: Open engines, which stay open when the node closes. By default, they are opened from `config`.
        blocks: Added to the app's own.
        observers: Added to the app's own.
        member: If False, the node only serves HTTP. See `App.asgi`.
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
        """The app that the node runs."""
        self._member = member
        self._owns_process = False
        import_lazy_modules_of_program(app, app.state(Libraries))
        self.config: NodeConfig = configured(app, config or NodeConfig())
        """The node's settings."""
        self.runtime: Runtime
        """The node's running blocks. Set by `start`."""
        self._metrics: NodeMetrics
        self._given = ports
        self._blocks = tuple(blocks)
        self._observers = tuple(observers)
        self._stack = AsyncExitStack()
        self._http: NodeHttp
        self._started = False
        self._draining = False
        self._closed = False
        self._failure: CoterieError | None = None
        self._failed = asyncio.Event()
        self._closing: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Open the engine, start the blocks, join the cluster and serve.

        Raises `InvalidConfiguration`, `Unsupported`, `CorruptData` or `Unavailable`, each of which says what
        to do. After a failure, everything that was opened is closed again.
        """
        blocks = self._blocks
        if self._member:
            blocks += (HangBlock, *REPORTING_BLOCKS)
        opening = open_runtime(
            self.app,
            self.config,
            self._given,
            blocks,
            name=self.config.name,
            node=self._member,
            serves=True,
            observers=self._observers,
            fail=self._fail,
        )
        runtime = self.runtime = await self._stack.enter_async_context(opening)
        keep_loggers_enabled()
        self._http = NodeHttp(runtime, lambda: self.ready())  # noqa: PLW0108 - `ready` may be replaced
        self._started = True
        try:
            if not self._member:
                self._check_without_membership()
            self._metrics = NodeMetrics(runtime, lambda: not self.ready())
            self._stack.push_async_callback(self._metrics.close)
            FACTS.answer(runtime, lambda _: self._facts())
            CURRENT.set(runtime.call)
            await runtime.prepare()
            if self.config.http != "off":
                await self._http.start(self._metrics, self._stack)
            self._watch_loop()  # The first run may block it.
            await runtime.run()
            self._metrics.start()
        except BaseException:
            await self.close()
            raise

    def _watch_loop(self) -> None:
        if self.runtime.ports.is_for_tests or getattr(asyncio.get_running_loop(), "virtual_time", False):
            return
        watchdog = LoopWatchdog(self.runtime.lease_s, may_exit=self._owns_process)
        watchdog.start()
        self._stack.callback(watchdog.stop)

    def _check_without_membership(self) -> None:
        guarantees = self.runtime.ports.store.guarantees
        if guarantees.scope is not SharingScope.NETWORK:
            raise InvalidConfiguration(
                f"with member=False, each serverless instance would have its own {guarantees.engine}, and "
                "lose its data",
                hint="set COTERIE_ENGINE to an engine on a server",
            )

    def _open_gateway(self, config: GatewayConfig, *, mounted: bool = True) -> Gateway:
        """Return an ASGI app with the node's HTTP routes.

        If `mounted`, it runs in the application's server.
        """
        return self._http.open_gateway(config, self._metrics, mounted=mounted)

    async def drain(self, timeout_s: float | timedelta | None = None) -> int:
        """Finish the accepted work, and return how many calls did not finish in time.

        `/readyz` returns 503 immediately. The node works as usual during the shutdown delay, so that load
        balancers have time to notice. The delay counts towards `timeout_s`.

        Args:
            timeout_s: The most seconds to wait. By default, the setting `drain_s`. If that is not set either,
                requests and event handlers get 20 s, and tasks and steps take as long as they need.
        """
        timeout_s = in_seconds(timeout_s)
        if self._draining or not self._started:
            return self.pending
        self._draining = True
        if timeout_s is None:
            await self._wait_as_configured(self._drain_within)
        else:
            await self._drain_within(timeout_s)
        return self.pending

    async def _wait_as_configured(self, wait_for_drain: Callable[[float], Awaitable[object]]) -> None:
        """Wait as long as the setting `drain_s` says. `wait_for_drain` takes the most seconds to wait."""
        if self.config.drain_s is None:
            await wait_for_drain(max(DEFAULT_DRAIN_S, 2 * (self.config.shutdown_delay_s or 0)))
            await self.runtime.finish_steps()
        else:
            await wait_for_drain(self.config.drain_s)

    async def _drain_within(self, timeout_s: float) -> None:
        deadline = self._clock.monotonic() + timeout_s

        def left_s() -> float:
            return max(0.0, deadline - self._clock.monotonic())

        listeners = self._http.listeners
        if listeners:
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

    async def wait_failed(self) -> NoReturn:
        """Wait until the node has shut itself down, and raise the reason.

        The error is `AlreadyExists` if another node took this node's name while it was cut off from the
        Store. It is `InvalidConfiguration` if the node started without its engine, and the engine later turns
        out to be incompatible. It is `CorruptData` if a switchover has left the engine's sequences behind,
        or if a restore has replaced its data.
        """
        await self._failed.wait()
        assert self._failure is not None  # noqa: S101 - it is set before the event
        raise self._failure

    def _fail(self, error: CoterieError) -> None:
        if self._failure is not None:
            return
        _log.error("the node is stopping: %s", error)  # A server in which it is mounted keeps running.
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
        finally:  # Clean up even if the engine fails or the caller is cancelled.
            await self._stack.aclose()

    async def crash(self) -> None:
        """Imitate `kill -9` as closely as possible within a process: stop without notifying other nodes."""
        self._closed = True
        await self.runtime.crash()
        await self._stack.aclose()

    @property
    def id(self) -> str:
        """The node's id, which is new at each start. Empty before the first start."""
        return self.runtime.id if self._started else ""

    @property
    def wire_address(self) -> str:
        """The address at which other nodes reach this node. Empty unless the app uses peers."""
        return self.runtime.address if self._started else ""

    @property
    def http_address(self) -> str:
        """The base URL of the HTTP gateway, or empty."""
        return self.runtime.http_address if self._started else ""

    @property
    def console_address(self) -> str:
        """The URL of the console, or empty if it is off."""
        return self._http.console_address if self._started else ""

    @property
    def pending(self) -> int:
        """How many calls and steps are in progress."""
        return self.runtime.pending() if self._started else 0

    @property
    def _call(self) -> Call:
        """The root call of the node, under which the handles work: `CURRENT.set(node.call)`."""
        return self.runtime.call

    def _facts(self) -> NodeFacts:
        """Return the status that the node reports about itself."""
        reasons = tuple(self.ready())
        return NodeFacts(
            id=self.id,
            name=self.name,
            app=self.app.name,
            version=__version__,
            calls=sum(block.calls for block in self.runtime.blocks),
            pending=self.pending,
            uptime_s=round(self._metrics.uptime_s, 3),
            ready=not reasons,
            reasons=reasons,
            engines={engine.name: dict(engine.statistics()) for engine in self.runtime.ports.engines},
            blocks={name: dict(status) for name, status in self.runtime.status().items()},
        )

    @property
    def name(self) -> str:
        """The name by which operators know the node."""
        return self.runtime.name if self._started else self.config.name

    @property
    def _clock(self) -> Clock:
        return self.runtime.ports.clock

    def ready(self) -> Sequence[str]:
        """Return the reasons why the node should get no traffic now. Empty means that the node is ready."""
        if self._failure is not None:
            return [self._failure.message]
        if self._draining or self._closed:
            return ["the node is draining"]
        return self.runtime.not_ready()
