"""Implements `app.asgi()`, which runs a node inside the application's own ASGI server."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial

import msgspec

from coterie._core.concurrency.background import cancel_and_wait
from coterie._core.concurrency.threads import ProgramThreads
from coterie._core.effects.outcomes import correct_outcome
from coterie._core.errors import NotRunning
from coterie._core.kernel.settings.config import DEFAULT_DRAIN_S, NodeConfig
from coterie._core.node.extensions import Extensible
from coterie._core.node.node import Node
from coterie._core.node.settings import resolve
from coterie._core.node.starting import start_despite_outage
from coterie._core.ports.context import CURRENT, Call
from coterie._core.system.signals import exit_if_blocked, is_handled, on_stop_signal, sharing_stop_signals
from coterie._core.telemetry.log_output import configure

from .http import Gateway, GatewayConfig
from .http.problems import PROBLEM_HEADERS, problem_of
from .http.request import ASGIApp, AsgiMessage, Receive, Scope, Send

_LOOP_S = 30.0


def asgi(app: Extensible, *, config: NodeConfig | None = None, member: bool = True) -> MountedNode:
    """Return an ASGI app that runs a node of `app`, configured as `coterie run` would be."""
    if config is None:
        config, _ = resolve({"http": "off"}, os.environ, app=app)
    return MountedNode(app, config, member=member)


async def _relay(node: Node, app: ASGIApp, scope: Scope, receive: Receive, send: Send) -> None:
    """Run a request on the event loop of a test's node. Starlette's `TestClient` uses a different loop."""
    here = asyncio.get_running_loop()
    there = node._call.bindings[ProgramThreads].loop
    if here is there:
        await app(scope, receive, send)
    else:
        try:
            await asyncio.wait_for(_call_on(there, asyncio.sleep, 0), _LOOP_S)
        except TimeoutError:
            hint = "in an `async` test, use httpx.AsyncClient with ASGITransport"
            raise NotRunning("the test blocks the event loop of its cluster", hint=hint) from None
        await _call_on(there, app, scope, partial(_call_on, here, receive), partial(_call_on, here, send))


async def _call_on[T](
    loop: asyncio.AbstractEventLoop, function: Callable[..., Awaitable[T]], *args: object
) -> T:
    async def call() -> T:
        return await function(*args)

    return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(call(), loop))


class MountedNode:
    """An ASGI app that runs a node.

    An ASGI server that runs this app directly starts and drains the node through the lifespan protocol.
    Frameworks do not forward lifespan events to mounted apps, so pass `lifespan` to the framework. Otherwise
    the first request starts the node, and the end of the process counts as a crash of the node. Requests
    that arrive after the lifespan has ended are refused.

    With `middleware`, handles also work in the framework's own endpoints, and an error that escapes from an
    endpoint gets the status and body that the gateway would give it:

        node = app.asgi()
        api = FastAPI(lifespan=node.lifespan)
        api.add_middleware(node.middleware)
        api.mount("/coterie", node)

    In a test, within `async with Cluster(app)`, requests run on that cluster and no other node starts.
    """

    def __init__(self, app: Extensible, config: NodeConfig, *, member: bool = True) -> None:
        """Only Coterie calls this constructor."""
        self._app = app
        self._member = member
        self._config = config
        self._starting = asyncio.Lock()
        self._node: Node
        self._call: Call
        self._gateway: Gateway | None = None
        """The gateway of the running node, or of the last node that ran. None before the first start."""
        self._ended = False
        """Whether a lifespan has stopped the node.

        If so, requests start no new node: nothing would stop it.
        """

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await self._serve_lifespan(receive, send)
            return
        node = self._test_node()
        if node is None:
            gateway = await self._running_gateway()
            await gateway(scope, receive, send)
        else:
            await _relay(node, self._open_gateway(node), scope, receive, send)

    @asynccontextmanager
    async def lifespan(self, _outer: object = None) -> AsyncIterator[None]:
        """Start the node, and drain it on exit. Pass this as the lifespan of the enclosing ASGI app."""
        await self._begin()
        try:
            yield
        finally:
            await self._stop()

    def middleware(self, app: ASGIApp) -> ASGIApp:
        """Wrap `app` so that every request runs in the node's context, where the handles work."""

        async def bound(scope: Scope, receive: Receive, send: Send) -> None:
            if scope["type"] == "lifespan":
                await app(scope, receive, send)
                return
            call = self._test_call()
            node = self._test_node()
            run = partial(self._run, app)
            if call is None or node is None:
                await self._running_gateway()
                call = self._call
            with CURRENT.set(msgspec.structs.replace(call, acted=False, changing=0)):
                if node is None:
                    await run(scope, receive, send)
                else:
                    await _relay(node, run, scope, receive, send)

        return bound

    async def _run(self, app: ASGIApp, scope: Scope, receive: Receive, send: Send) -> None:
        """Run a request, and turn a declared error or a Coterie error into a problem details response."""
        begun = scope["type"] != "http"

        async def sending(message: AsgiMessage) -> None:
            nonlocal begun
            begun = True
            await send(message)

        try:
            await app(scope, receive, sending)
        except Exception as error:
            correct_outcome(error, self._app._errors, CURRENT.get())
            found = None if begun else problem_of(error, self._app._errors)
            if found is None:
                raise
            problem, headers = found
            body = msgspec.json.encode(problem)
            headers = [*PROBLEM_HEADERS, (b"content-length", b"%d" % len(body)), *headers]
            await send({"type": "http.response.start", "status": problem.status, "headers": headers})
            await send({"type": "http.response.body", "body": body})

    def _test_node(self) -> Node | None:
        """Return the node of the `Cluster` that a test is running, if any."""
        call = self._test_call()
        return None if call is None else call.bindings.get((Node, self._app))

    def _test_call(self) -> Call | None:
        """Return the `Call` that is bound to the `Cluster` of a running test, if any.

        The thread of a synchronous test has no current call, so the app's test clusters are searched too.
        """
        calls = CURRENT.get(None), *reversed(self._app._presence.tested)
        return next((call for call in calls if call and call.bindings.get((Node, self._app))), None)

    async def _running_gateway(self) -> Gateway:
        while self._gateway is None:
            await self._start(self._start_node)
        return self._gateway

    async def _start(self, start_node: Callable[[], Awaitable[Node | None]]) -> None:
        """Serve from the node that `start_node` returns, unless one is running already."""
        async with self._starting:
            if self._gateway is not None:
                return
            node = await start_node()
            if node is not None:
                self._serve_from(node)

    async def _start_node(self) -> Node:
        node = self._new_node()
        await node.start()
        return node

    async def _start_node_despite_outage(self) -> Node | None:
        """Return None if the server is told to stop first."""
        stop = asyncio.Event()
        with sharing_stop_signals(partial(asyncio.get_running_loop().call_soon_threadsafe, stop.set)):
            return await start_despite_outage(self._new_node, stop)

    def _new_node(self) -> Node:
        config = self._config
        configure(config.log_level, config.log_format, config.name, own_process=False)
        return Node(self._app, config, member=self._member)

    def _serve_from(self, node: Node) -> None:
        self._node = node
        self._call = node._call
        self._gateway = self._open_gateway(node)
        node._metrics.include(self._gateway)

    def _open_gateway(self, node: Node) -> Gateway:
        return node._open_gateway(
            GatewayConfig.from_table(self._config.gateway, token=self._config.http_token)
        )

    async def _begin(self) -> None:
        if self._test_node() is not None:
            return
        if self._ended:
            self._gateway = None
            self._ended = False
        if is_handled(signal.SIGTERM):
            await self._start(self._start_node_despite_outage)
        else:  # As in a test client. Nothing could end the wait.
            await self._start(self._start_node)

    async def _stop(self) -> None:
        async with self._starting:
            if self._gateway is not None and not self._ended:
                self._ended = True
                self._gateway.end_streams()
                await self._drain()
                await self._node.close()

    async def _drain(self) -> None:
        """Drain the node, unless the server gets another signal."""
        timeout_s = self._config.drain_s
        if timeout_s is None and not is_handled(signal.SIGTERM):
            timeout_s = DEFAULT_DRAIN_S  # As in a test client. Nothing could end the wait.
        draining = asyncio.create_task(self._node.drain(timeout_s))
        loop = asyncio.get_running_loop()

        def hurry(number: int) -> None:
            loop.call_soon_threadsafe(draining.cancel)
            exit_if_blocked(loop, number)

        try:
            with on_stop_signal(hurry):
                await asyncio.wait([draining])
            if not draining.cancelled():
                draining.result()
        finally:
            await cancel_and_wait([draining])

    async def _serve_lifespan(self, receive: Receive, send: Send) -> None:
        while True:
            message = await receive()
            if message["type"] == "lifespan.startup":
                try:
                    await self._begin()
                except Exception as error:  # noqa: BLE001 - the server reports it and exits
                    await send({"type": "lifespan.startup.failed", "message": str(error)})
                    return
                await send({"type": "lifespan.startup.complete"})
            elif message["type"] == "lifespan.shutdown":
                await self._stop()
                await send({"type": "lifespan.shutdown.complete"})
                return
