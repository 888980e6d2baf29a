"""Stand-in engines: a Store and a Log on a simulated host, as strong or as weak as a test asks for.

engine = StandIn(world)                                   # linearizable, loses nothing
engine = StandIn(world, weak={Weakness.STALE_READS})      # an engine with that anomaly
await engine.start()
client = engine.open()                                    # on each host that uses it
"""

from .client import StandIn, StandInClient
from .server import Weakness

__all__ = ["StandIn", "StandInClient", "Weakness"]
