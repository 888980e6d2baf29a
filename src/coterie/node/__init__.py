"""Runs an app as one member of a cluster: the composition root."""

from ..admin.facts import NodeFacts, NodeStatus
from ..runtime import NodeConfig, Ports
from ..runtime.config import resolve
from .connection import Connection, connect
from .engines import check_guarantees, open_engine
from .mount import MountedNode, asgi
from .node import Node

__all__ = [
    "Connection",
    "MountedNode",
    "Node",
    "NodeConfig",
    "NodeFacts",
    "NodeStatus",
    "Ports",
    "asgi",
    "check_guarantees",
    "connect",
    "open_engine",
    "resolve",
]
