"""Ledgers, which parties that distrust each other can check. See docs/ledger.md."""

from .block import LedgerBlock, LedgerSettings
from .declarations import Ledger
from .ledger import LedgerEntry, LedgerStatus
from .notes import Checkpoint
from .receipts import Proven, Receipt, verify_receipt

__all__ = [
    "Checkpoint",
    "Ledger",
    "LedgerBlock",
    "LedgerEntry",
    "LedgerSettings",
    "LedgerStatus",
    "Proven",
    "Receipt",
    "verify_receipt",
]
