"""The parts of a node that serve operators: its metrics, its HTTP listeners and its reporting blocks.

`Node.start` imports this package, so a process that runs no node never loads it.

Start reading at `listeners.py`, which builds the gateway and opens its listeners. `metrics.py` collects the
node's metrics from its blocks, and `watchdog.py` notices a blocked event loop.
"""

from ..reports.health import HealthBlock
from ..reports.logs import LogBlock
from .listeners import NodeHttp
from .metrics import NodeMetrics
from .watchdog import LoopWatchdog

__all__ = ["REPORTING_BLOCKS", "LoopWatchdog", "NodeHttp", "NodeMetrics"]

REPORTING_BLOCKS = (LogBlock, HealthBlock)
"""The blocks that every member of a cluster runs after the app's own."""
