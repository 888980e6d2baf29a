"""Carries HTTP requests between apps over the test's wire, in place of sockets and a load balancer.

The client and the gateway are the real ones. The wire has the faults: cut links, lost responses and crashes.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager
from typing import cast

import msgspec
from msgspec.structs import replace

from coterie._core.concurrency.background import cancel_and_wait
from coterie._core.kernel.channels import Channels
from coterie._core.kernel.runtime import Block, Runtime
from coterie._core.ports import wire
from coterie._core.ports.context import Principal
from coterie._ops.http import Gateway, GatewayConfig
from coterie._ops.http.authentication import AuthenticatingAccess
from coterie._ops.http.exchange import Exchange
from coterie._ops.http.operators import ConsoleParts
from coterie._ops.http.request import AsgiMessage
from coterie.errors import DeadlineExceeded, Outcome, Unavailable
from coterie.services import ServiceBlock
from coterie.services.apps.transport import ConnectionBroke, NotSent, Request, Response

_CALLER = "coterie.caller"
"""The ASGI scope key with the name of the calling app."""


class _Message(msgspec.Struct, frozen=True):
    caller: str
    path: str
    headers: dict[str, str]
    body: bytes


class _Part(msgspec.Struct, frozen=True):
    """A part of a response's body, with the head of the response."""

    body: bytes
    status: int
    headers: dict[str, str]


def gateway_block(
    address_of: Callable[[str], str], nodes: Mapping[str, Callable[[], Sequence[str]]]
) -> type[Block]:
    """Return a block through which a process calls the apps in `nodes`, and a node serves them.

    `nodes` has a function for each app that returns the names of its nodes. `address_of` returns the address
    on the wire at which the node with a given name serves other apps.
    """

    class GatewayBlock(Block):
        name = "test gateway"
        _listener: wire.Listener | None = None

        def __init__(self, runtime: Runtime) -> None:
            super().__init__(runtime)
            self._services = next((each for each in runtime.blocks if isinstance(each, ServiceBlock)), None)
            if self._services is not None:
                for app, names in nodes.items():
                    self._services.transports.simulated[app] = _Balancer(runtime, app, names, address_of)

        async def prepare(self) -> None:
            server = _Server(self.runtime, self._services)
            handlers = wire.Handlers(request=server.request, stream=server.stream)
            self._listener = await self.runtime.ports.wire.listen(address_of(self.runtime.name), handlers)

        async def drain(self, timeout_s: float) -> None:
            if self._listener is not None:
                await self._listener.drain(timeout_s)

        async def close(self) -> None:
            if self._listener is not None:
                await self._listener.close()

    return GatewayBlock


class _Balancer:
    """A `Transport` that sends each request to a random node, or to the next one if that refuses it."""

    location = "the test's network"

    def __init__(
        self, runtime: Runtime, app: str, nodes: Callable[[], Sequence[str]], address_of: Callable[[str], str]
    ) -> None:
        self._caller = runtime.app.name
        self._app = app
        self._nodes = nodes
        self._address_of = address_of
        self._random = runtime.ports.entropy.random
        self._channels = Channels(runtime.ports.wire)

    @asynccontextmanager
    async def post(self, request: Request) -> AsyncIterator[Response]:
        async with aclosing(self._exchange(request)) as parts:
            first = await anext(parts)
            media_type = first.headers.get("content-type", "").partition(";")[0]
            async with aclosing(_chunks(first, parts)) as chunks:
                yield Response(first.status, media_type, first.headers.get("retry-after", ""), chunks)

    async def _exchange(self, request: Request) -> AsyncGenerator[_Part]:
        time = asyncio.get_running_loop().time
        deadline = time() + request.timeout_s
        for node in sorted(self._nodes(), key=lambda _: self._random()):
            try:
                async with aclosing(self._send(node, request, deadline - time())) as parts:
                    async for part in parts:
                        yield msgspec.msgpack.decode(part, type=_Part)
            except (Unavailable, DeadlineExceeded) as error:
                if error.outcome is Outcome.NOT_APPLIED:
                    continue
                if isinstance(error, DeadlineExceeded):
                    raise TimeoutError from None
                raise ConnectionBroke(f"the connection to the app {self._app!r} was lost") from None
            return
        raise NotSent(f"cannot connect to any node of the app {self._app!r}")

    async def _send(self, node: str, request: Request, timeout_s: float) -> AsyncGenerator[bytes]:
        channel = self._channels[self._address_of(node)]
        target = f"{self._app}{request.path}"
        body = msgspec.msgpack.encode(
            _Message(self._caller, request.path, dict(request.headers), request.body)
        )
        if "accept" not in request.headers:
            yield await channel.request(target, body, timeout_s=timeout_s)
            return
        parts = cast("AsyncGenerator[bytes]", channel.stream(target, body, timeout_s=timeout_s))
        async with aclosing(parts):
            async for part in parts:
                yield part

    async def close(self) -> None:
        await self._channels.close()


async def _chunks(first: _Part, others: AsyncIterator[_Part]) -> AsyncGenerator[bytes]:
    yield first.body
    async for part in others:
        yield part.body


class _AppAccess(AuthenticatingAccess):
    """Treats each caller as `app:NAME`, as an API key would. An app without rules trusts its callers."""

    async def authenticate(self, exchange: Exchange) -> None:
        if self._authorizer.is_restrictive:
            exchange.principal = Principal("app", exchange.scope[_CALLER])


class _Server:
    """Passes the requests that arrive over the wire to a gateway with default settings."""

    def __init__(self, runtime: Runtime, services: ServiceBlock | None) -> None:
        config = GatewayConfig(api_keys=True)
        self._gateway = Gateway(runtime, config, tuple, tuple, ConsoleParts((), ()), mounted=False)
        self._gateway.access = _AppAccess(config, runtime)
        if services is not None:
            self._gateway.add_routes(services.routes(self._gateway))

    async def request(self, request: wire.Request) -> bytes:
        parts = [part async for part in self._answer(request)]
        return msgspec.msgpack.encode(replace(parts[0], body=b"".join(part.body for part in parts)))

    async def stream(self, request: wire.Request) -> AsyncGenerator[bytes]:
        async with aclosing(self._answer(request)) as parts:
            async for part in parts:
                yield msgspec.msgpack.encode(part)

    async def _answer(self, request: wire.Request) -> AsyncGenerator[_Part]:
        message = msgspec.msgpack.decode(request.body, type=_Message)
        received = asyncio.Queue[AsgiMessage]()
        received.put_nowait({"type": "http.request", "body": message.body})
        sent = asyncio.Queue[AsgiMessage](1)
        serving = asyncio.create_task(self._serve(message, received, sent))
        try:
            head = await sent.get()
            headers = {name.decode(): value.decode() for name, value in head["headers"]}
            has_more = True
            while has_more:
                part = await sent.get()
                has_more = part.get("more_body", False)
                yield _Part(part["body"], head["status"], headers)
            await serving
        finally:
            await cancel_and_wait([serving])

    async def _serve(
        self, message: _Message, received: asyncio.Queue[AsgiMessage], sent: asyncio.Queue[AsgiMessage]
    ) -> None:
        scope = {
            "type": "http",
            "method": "POST",
            "path": message.path,
            "query_string": b"",
            "headers": [(name.encode(), value.encode()) for name, value in message.headers.items()],
            _CALLER: message.caller,
        }
        await self._gateway(scope, received.get, sent.put)
