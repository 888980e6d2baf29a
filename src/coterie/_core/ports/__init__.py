"""The contracts between the blocks and the engines: value types, guarantees and protocols.

Each port lies in a file of its own with everything that belongs to it.
"""

from .clock import Clock
from .engine import Engine, EngineDescriptor, OpenEngine, OpenTopic, mask_url
from .entropy import Entropy
from .guarantees import Consistency, Durability, SharingScope
from .log import Log, LogGuarantees
from .participant import OpenParticipant, Participant, SqlConnection
from .queue import ExternalQueue
from .store import Store, StoreGuarantees
from .wire import Wire, WireGuarantees

__all__ = [
    "Clock",
    "Consistency",
    "Durability",
    "Engine",
    "EngineDescriptor",
    "Entropy",
    "ExternalQueue",
    "Log",
    "LogGuarantees",
    "OpenEngine",
    "OpenParticipant",
    "OpenTopic",
    "Participant",
    "SharingScope",
    "SqlConnection",
    "Store",
    "StoreGuarantees",
    "Wire",
    "WireGuarantees",
    "mask_url",
]
