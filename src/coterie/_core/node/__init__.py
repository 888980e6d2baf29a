"""`App`, and the code that runs an app as a member of a cluster or connects to a cluster.

This package is the composition root: it reads the settings, opens the engines that they name, and starts the
blocks that the app's declarations need. The blocks themselves know only ports, so tests and the simulator can
run the same app on other engines. `Node` does the app's work, and `connect` only makes calls.

`Node.start` and `App.asgi` are the only places where the core loads the operator's tools, `coterie._ops`.

Read `app.py` and `blocks.py` first, and then `opening.py` and `node.py` for the startup sequence.
"""

from ..kernel.runtime import Ports
from ..kernel.settings.config import NodeConfig
from .app import App
from .connection import Connection, connect
from .node import Node
from .status import NodeStatus

__all__ = [
    "App",
    "Connection",
    "Node",
    "NodeConfig",
    "NodeStatus",
    "Ports",
    "connect",
]
