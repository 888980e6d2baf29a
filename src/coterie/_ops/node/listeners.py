"""Builds a node's gateway from the routes of its extensions, and opens its listeners."""

from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack

from coterie._core.kernel.runtime import Runtime
from coterie._core.kernel.settings.addresses import advertised_http
from coterie._core.node.extensions import extensions_of

from ..http import Gateway, GatewayConfig, HttpListener, HttpServer
from ..http.operators import ConsoleParts
from .metrics import NodeMetrics


class NodeHttp:
    """The HTTP side of a node. `ready` returns the reasons why the node should get no requests."""

    def __init__(self, runtime: Runtime, ready: Callable[[], Sequence[str]]) -> None:
        self._runtime = runtime
        self._ready = ready
        self.listeners: list[HttpListener] = []
        """The open listeners: the HTTP server, and then those of extensions."""
        self.console_address = ""
        """The URL of the console, or empty if it is off."""

    def open_gateway(self, config: GatewayConfig, metrics: NodeMetrics, *, mounted: bool) -> Gateway:
        """Return an ASGI app with the node's HTTP routes."""
        extensions = extensions_of(self._runtime)
        pages = ConsoleParts(
            tuple(module for each in extensions for module in each.commands),
            tuple(each.console for each in extensions if each.console is not None),
        )
        gateway = Gateway(self._runtime, config, self._ready, metrics.collect, pages, mounted=mounted)
        for extension in extensions:
            gateway.add_routes(extension.routes(gateway))
        return gateway

    async def start(self, metrics: NodeMetrics, stack: AsyncExitStack) -> None:
        """Open the listeners, and register their cleanup on `stack`."""
        runtime = self._runtime
        config = GatewayConfig.from_table(
            runtime.config.gateway, address=runtime.config.http, token=runtime.config.http_token
        )
        gateway = self.open_gateway(config, metrics, mounted=False)
        server = HttpServer(gateway, config)
        metrics.include(gateway, server)
        address = await self._listen(server, stack)
        runtime.http_address = f"{'https' if config.certificate else 'http'}://{address}"
        if not gateway.console_off:
            self.console_address = f"{runtime.http_address}/console/"
        for extension in extensions_of(runtime):
            for protocol, listener in extension.listeners(gateway).items():
                runtime.addresses[protocol] = await self._listen(listener, stack)

    async def _listen(self, listener: HttpListener, stack: AsyncExitStack) -> str:
        await listener.start()
        self.listeners.append(listener)
        stack.push_async_callback(listener.close)
        return advertised_http(listener.address, self._runtime.config.advertise)
