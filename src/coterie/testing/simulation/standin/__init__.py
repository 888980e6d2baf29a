"""A fake ("stand-in") engine: a Store and a Log on a simulated host, with optional anomalies.

    engine = StandIn(world)                                   # linearizable, loses nothing
    engine = StandIn(world, weak={Weakness.STALE_READS})      # an engine with that anomaly
    await engine.start()
    client = engine.open()                                    # on each host that uses it

Start with `server`, which wraps the memory engine. `client` and `connection` reach it over the simulated
network, so calls to the engine are subject to faults.
"""

from .client import StandIn, StandInClient
from .server import Weakness

__all__ = ["StandIn", "StandInClient", "Weakness"]
