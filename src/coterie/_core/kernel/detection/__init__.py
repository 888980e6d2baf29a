"""Failure detection by heartbeats, probes and gossip: a hint which members have died or hang."""

from .block import DetectionBlock, DetectionStatus

__all__ = ["DetectionBlock", "DetectionStatus"]
