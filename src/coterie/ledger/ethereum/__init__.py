"""Ethereum support: send transactions once, consume finalized events as a topic, and anchor ledgers.

Start with `chain`, which declares one chain and one account for an app. `sending` is the workflow that sends
a transaction, `logs` publishes the events of finalized blocks, and `rpc` is the JSON-RPC client.
"""

from .chain import Anchor, Ethereum
from .logs import ChainLog
from .sending import ChainCall, Mined, Rejected

__all__ = ["Anchor", "ChainCall", "ChainLog", "Ethereum", "Mined", "Rejected"]
