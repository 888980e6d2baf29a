"""`app.asgi()`: a node inside somebody else's ASGI server."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, MutableMapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, TypeVar

import msgspec

from ..errors import NotRunning
from ..gateway import Gateway, GatewayConfig
from ..gateway.problems import PROBLEM_HEADERS, problem_of
from ..gateway.request import ASGIApp, Receive, Scope, Send
from ..kernel import NodeConfig
from ..kernel.outcomes import correct_outcome
from ..kernel.telemetry.log_output import configure
from ..ports.context import CURRENT, Call
from ..ports.threads import ProgramThreads
from .extensions import Extensible
from .node import Node
from .settings import resolve

__all__ = ["MountedNode", "asgi"]

T = TypeVar("T")

_LOOP_S = 30.0


def asgi(app: Extensible, *, config: NodeConfig | None = None, member: bool = True) -> MountedNode:
    """Return an ASGI app that runs a node of `app`, configured as `coterie run` would be."""
    if config is None:
        config, _ = resolve({"http": "off"}, os.environ, extensions=app.extensions)
    return MountedNode(app, config, member=member)


async def _on(node: Node, app: ASGIApp, scope: Scope, receive: Receive, send: Send) -> None:
    """Run a request on the loop of a test's node. Starlette's `TestClient` has a loop of its own."""
    here, there = asyncio.get_running_loop(), node.call.bindings[ProgramThreads].loop
    if here is there:
        await app(scope, receive, send)
    else:
        try:
            await asyncio.wait_for(_call_on(there, asyncio.sleep, 0), _LOOP_S)
        except TimeoutError:
            hint = "in an `async` test, use httpx.AsyncClient with ASGITransport"
            raise NotRunning("the test blocks the event loop of its cluster", hint=hint) from None
        await _call_on(there, app, scope, partial(_call_on, here, receive), partial(_call_on, here, send))


async def _call_on(
    loop: asyncio.AbstractEventLoop, function: Callable[..., Awaitable[T]], *args: object
) -> T:
    async def call() -> T:
        return await function(*args)

    return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(call(), loop))


class MountedNode:
    """An ASGI app with a node behind it.

    A server that runs it by itself starts and drains the node by the lifespan protocol. Frameworks do
    not pass that on to what is mounted in them: give `lifespan` to theirs, or let the first request
    start the node, and its lease end it. Requests that come after the lifespan are refused. With
    `middleware`, handles work in the framework's own endpoints as well, and an error that an endpoint lets
    through gets the status and the body that the gateway would give it:

        node = app.asgi()
        api = FastAPI(lifespan=node.lifespan)
        api.add_middleware(node.middleware)
        api.mount("/coterie", node)

    In a test, within `async with Cluster(app)`, requests run on that cluster and no other node starts.
    """

    def __init__(self, app: Extensible, config: NodeConfig, *, member: bool = True) -> None:
        self._app = app
        self._member = member
        self._config = config
        self._starting = asyncio.Lock()
        self._node: Node
        self._call: Call
        self._gateway: Gateway | None = None
        """Of the node that runs, or of the last one that did. None before the first."""
        self._ended = False
        """Whether a lifespan has ended that node. A request does not start another then: who would end it?"""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await self._live(receive, send)
            return
        node = self._surrounding()
        gateway = self._gateway or await self._start() if node is None else self._open_gateway(node)
        await (gateway(scope, receive, send) if node is None else _on(node, gateway, scope, receive, send))

    @asynccontextmanager
    async def lifespan(self, _outer: object = None) -> AsyncIterator[None]:
        """Start the node, and drain it at the end: for the lifespan of the app that this is mounted in."""
        await self._begin()
        try:
            yield
        finally:
            await self._stop()

    def middleware(self, app: ASGIApp) -> ASGIApp:
        """Return `app` with every request run under the node, so that the handles work in it."""

        async def bound(scope: Scope, receive: Receive, send: Send) -> None:
            if scope["type"] == "lifespan":
                await app(scope, receive, send)
                return
            call, node, run = self._tested(), self._surrounding(), partial(self._run, app)
            if call is None or node is None:
                if self._gateway is None:
                    await self._start()
                call = self._call
            token = CURRENT.set(msgspec.structs.replace(call, acted=False, changing=0))
            try:
                await (run(scope, receive, send) if node is None else _on(node, run, scope, receive, send))
            finally:
                CURRENT.reset(token)

        return bound

    async def _run(self, app: ASGIApp, scope: Scope, receive: Receive, send: Send) -> None:
        """Run a request. Answer an error that the program declares, or that is one of Coterie's."""
        begun = scope["type"] != "http"

        async def sending(message: MutableMapping[str, Any]) -> None:
            nonlocal begun
            begun = True
            await send(message)

        try:
            await app(scope, receive, sending)
        except Exception as error:
            correct_outcome(error, self._app.errors, CURRENT.get())
            found = None if begun else problem_of(error, self._app.errors)
            if found is None:
                raise
            problem, headers = found
            body = msgspec.json.encode(problem)
            headers = [*PROBLEM_HEADERS, (b"content-length", b"%d" % len(body)), *headers]
            await send({"type": "http.response.start", "status": problem.status, "headers": headers})
            await send({"type": "http.response.body", "body": body})

    def _surrounding(self) -> Node | None:
        """Return the node of the `Cluster` that a test is running, if any."""
        call = self._tested()
        return None if call is None else call.bindings.get((Node, self._app))

    def _tested(self) -> Call | None:
        """Return the call that leads to that cluster. The thread of a plain test has no current one."""
        calls = CURRENT.get(None), *reversed(self._app.presence.tested)
        return next((call for call in calls if call and call.bindings.get((Node, self._app))), None)

    async def _start(self) -> Gateway:
        async with self._starting:
            if self._gateway is None:
                config = self._config
                configure(config.log_level, config.log_format, config.name, own_process=False)
                node = Node(self._app, config, member=self._member)
                await node.start()
                self._node, self._call = node, node.call
                self._gateway = self._open_gateway(node)
                node.metrics.include(self._gateway)
            return self._gateway

    def _open_gateway(self, node: Node) -> Gateway:
        return node.open_gateway(
            GatewayConfig.from_table(self._config.gateway, token=self._config.http_token)
        )

    async def _begin(self) -> None:
        if self._surrounding() is not None:
            return
        if self._ended:
            self._gateway, self._ended = None, False
        await self._start()

    async def _stop(self) -> None:
        async with self._starting:
            if self._gateway is not None and not self._ended:
                self._ended = True
                self._gateway.end_streams()
                await self._node.drain()
                await self._node.close()

    async def _live(self, receive: Receive, send: Send) -> None:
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
