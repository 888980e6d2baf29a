"""The interfaces between blocks and engines: protocols, value types and guarantees.

A port is a protocol that an engine implements. The main ports are `Store` (versioned keys), `Log`
(append-only records) and `Wire` (calls between nodes). Blocks reach storage, the network, time and randomness
through ports, so the same code runs on every engine and in the simulator. Each port has its own module, which
states the port's contract and holds its value types.

The context of the current call (`context.py`) is here too, because the `Wire` carries it between nodes.

Read `store.py` first, then `context.py`.
"""

from .clock import Clock
from .engine import Engine, EngineDescriptor, OpenEngine, mask_url
from .entropy import Entropy
from .guarantees import Consistency, Durability, SharingScope
from .log import Log, LogGuarantees
from .participant import OpenParticipant, Participant, SqlConnection
from .store import Store, StoreGuarantees
from .wire import Wire, WireGuarantees

__all__ = [
    "Clock",
    "Consistency",
    "Durability",
    "Engine",
    "EngineDescriptor",
    "Entropy",
    "Log",
    "LogGuarantees",
    "OpenEngine",
    "OpenParticipant",
    "Participant",
    "SharingScope",
    "SqlConnection",
    "Store",
    "StoreGuarantees",
    "Wire",
    "WireGuarantees",
    "mask_url",
]
