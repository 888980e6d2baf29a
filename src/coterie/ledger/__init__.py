"""Ledgers, which parties that distrust each other can check. See docs/ledger.md."""

from .ledger import Ledger, LedgerEntry, LedgerStatus
from .notes import Checkpoint
from .receipts import Proven, Receipt, verify_receipt

__all__ = ["Checkpoint", "Ledger", "LedgerEntry", "LedgerStatus", "Proven", "Receipt", "verify_receipt"]
