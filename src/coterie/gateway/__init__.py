"""Services as HTTP: JSON over POST, problem details, OpenAPI, probes and metrics.

It uses no web framework. `HttpServer` is a server of its own, and any other ASGI server can run the app.
"""

from .app import Gateway, create_asgi
from .backend import Backend
from .config import GatewayConfig
from .server import HttpServer

__all__ = ["Backend", "Gateway", "GatewayConfig", "HttpServer", "create_asgi"]
