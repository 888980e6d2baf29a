"""Strong maps, and transactions over them.

A `StrongMap` is linearizable: a read returns the newest acknowledged write, or raises `Unavailable` if it
cannot be sure of that. Every entry has a version, so `put(expect=version)` is a compare-and-set. A
transaction reads and writes several entries, and commits only if nothing that it read has changed.

The handles in `strong_map.py` and `transactions.py` are stateless declarations, so one handle works on any
node. Each use of a map looks up the running node's `MapBinding`, which the `MapCatalog` created. All writes
are collected in a `Draft`. Transactions that contend for the same key wait in `HotKeyQueues` and share a
commit, instead of conflicting over and over.

Start with `strong_map.py`, then read `binding.py` and `draft.py`.
"""

from .binding import MapBinding
from .strong_map import MapChange, StrongMap
from .transactions import Transaction, Transactional, TransactionBinding
from .values import Item

__all__ = [
    "Item",
    "MapBinding",
    "MapChange",
    "StrongMap",
    "Transaction",
    "TransactionBinding",
    "Transactional",
]
