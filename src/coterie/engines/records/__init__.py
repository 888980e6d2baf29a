"""A Store built on any server that offers versioned records and conditional transactions.

The server checks versions and assigns revisions. This package adds leases, fences, ranges and watches. No
commit compares a record that commits on other keys write, so commits on different keys do not conflict.

Start with `server`, the interface that the ZooKeeper, Consul and Spanner engines implement, and then `store`.
The store turns each commit into a `TransactionPlan`, which `requests` passes to the server.
"""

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
