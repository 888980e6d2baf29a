"""HTTP to a node of a `Cluster`, without sockets."""

import httpx

from coterie._core.node import Node
from coterie._ops.http import GatewayConfig


def http(node: Node) -> httpx.AsyncClient:
    """Return a client of the node's gateway."""
    transport = httpx.ASGITransport(node._open_gateway(GatewayConfig()))
    return httpx.AsyncClient(transport=transport, base_url="http://localhost")
