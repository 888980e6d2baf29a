"""Strong maps, and transactions over them.

A `StrongMap` is linearizable: a read returns the newest acknowledged write, or raises `Unavailable` if that
is not certain. Every entry has a version, so `put(expect=version)` is a compare-and-set. A transaction reads
and writes several entries, and commits only if nothing that it has read has changed.

The handles (`maps`, `transactions`) are declarations without state. They find the `MapBinding` of the running
node, which the `Catalog` has created. All writes are collected in a `Draft`.
Transactions that want the same key wait in `Lines`, and share a commit.
"""

from .binding import MapBinding
from .block import StateBlock
from .maps import MapChange, StrongMap
from .transactions import Transaction, Transactional, TransactionBinding
from .values import Item

__all__ = [
    "Item",
    "MapBinding",
    "MapChange",
    "StateBlock",
    "StrongMap",
    "Transaction",
    "TransactionBinding",
    "Transactional",
]
