"""Strong maps, and transactions over them.

A `StrongMap` is linearizable: a read returns the newest acknowledged write, or raises `Unavailable` if that
is not certain. Every entry has a version, so `put(expect=version)` is a compare-and-set. A transaction reads
and writes several entries, and commits only if nothing that it has read has changed.
"""

from .block import StateBlock
from .groups import GroupMember, NeedsOwnCommit, TransactionGroup
from .maps import Item, MapBinding, MapChange, StrongMap
from .scanning import Scanning, scans
from .transactions import Transaction, Transactional, TransactionBinding
from .two_phase import Database

__all__ = [
    "Database",
    "GroupMember",
    "Item",
    "MapBinding",
    "MapChange",
    "NeedsOwnCommit",
    "Scanning",
    "StateBlock",
    "StrongMap",
    "Transaction",
    "TransactionBinding",
    "TransactionGroup",
    "Transactional",
    "scans",
]
