"""`App`, and what runs it as one member of a cluster: the composition root."""

from ..gateway.admin.facts import NodeStatus
from ..kernel import NodeConfig, Ports
from .app import App
from .connection import Connection, connect
from .engines import check_guarantees, open_engine
from .mount import MountedNode, asgi
from .node import Node
from .target import load_app

__all__ = [
    "App",
    "Connection",
    "MountedNode",
    "Node",
    "NodeConfig",
    "NodeStatus",
    "Ports",
    "asgi",
    "check_guarantees",
    "connect",
    "load_app",
    "open_engine",
]
