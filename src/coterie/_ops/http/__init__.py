"""A node's HTTP listener: authentication, health checks, metrics, the console and extension routes.

`Gateway` is a plain ASGI app and uses no web framework. `HttpServer` runs it on aiohttp's server, in the
node's own event loop, and any other ASGI server can run it too. The gateway is closed by default: it
authorizes a request before reading the body, and requires authentication from clients on other machines.
Health checks are the main exception, because probes send no credentials.

Read `app.py` first: it follows a request from the limits through authentication to a route. `server.py` and
`connection.py` handle sockets, and `operators.py` serves the console. Extensions add their routes through
`Extension.routes`.
"""

from .app import Gateway, Route
from .config import GatewayConfig
from .server import HttpListener, HttpServer

__all__ = ["Gateway", "GatewayConfig", "HttpListener", "HttpServer", "Route"]
