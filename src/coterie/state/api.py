"""The names that `coterie.state` offers."""

from .block import StateBlock
from .declarations import StateDeclarations
from .groups import GroupMember, NeedsOwnCommit, TransactionGroup
from .maps import Item, MapBinding, MapChange, StrongMap
from .scanning import Scanning, scans
from .split import Split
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
    "Split",
    "StateBlock",
    "StateDeclarations",
    "StrongMap",
    "Transaction",
    "TransactionBinding",
    "TransactionGroup",
    "Transactional",
    "scans",
]
