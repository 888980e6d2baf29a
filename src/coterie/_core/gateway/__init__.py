"""A node's HTTP listener: authentication, health checks, metrics, the console, and the routes of extensions.

It uses no web framework. `HttpServer` runs the `Gateway` on aiohttp's server, and any ASGI server can too.
"""

from .app import Gateway
from .config import GatewayConfig
from .server import HttpServer

__all__ = ["Gateway", "GatewayConfig", "HttpServer"]
