"""Services as HTTP: JSON over POST, problem details, OpenAPI, probes and metrics.

It uses no web framework. `HttpServer` runs the app on aiohttp's server, and any ASGI server can run it too.
"""

from .app import Gateway, create_asgi
from coterie.services.http.backend import Backend
from .config import GatewayConfig
from .server import HttpServer

__all__ = ["Backend", "Gateway", "GatewayConfig", "HttpServer", "create_asgi"]
