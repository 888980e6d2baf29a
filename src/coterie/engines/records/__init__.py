"""A Store on any server that has versioned records and a conditional transaction.

The server checks versions and gives revisions. Leases, fences, ranges and watches are added here. No commit
compares a record that commits on other keys write, so they do not take turns.
"""

from __future__ import annotations

from .engine import RecordEngine
from .server import END, KEY, ConditionFailed, RecordConfig, RecordServer, StoredRecord, TransactionPlan
from .store import RecordStore

__all__ = [
    "END",
    "KEY",
    "ConditionFailed",
    "RecordConfig",
    "RecordEngine",
    "RecordServer",
    "RecordStore",
    "StoredRecord",
    "TransactionPlan",
]
