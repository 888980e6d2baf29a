"""Failure detection by heartbeats, probes and gossip: a hint which members have died or hang."""

from .block import DetectionBlock, DetectionStatus
from .config import DetectionConfig
from .detector import Detector
from .gossip import Change, Gossip, Send, Statistics
from .messages import State
from .phi import PhiAccrual, PhiConfig
from .table import Known

__all__ = [
    "Change",
    "DetectionBlock",
    "DetectionConfig",
    "DetectionStatus",
    "Detector",
    "Gossip",
    "Known",
    "PhiAccrual",
    "PhiConfig",
    "Send",
    "State",
    "Statistics",
]
