"""Ethereum: transactions that are sent once, final events as a topic, and anchors. See docs/ethereum.md."""

from .chain import Anchor, Ethereum
from .logs import ChainLog
from .sending import ChainCall, Mined, Rejected

__all__ = ["Anchor", "ChainCall", "ChainLog", "Ethereum", "Mined", "Rejected"]
