"""Tamper-evident ledgers, which parties that distrust each other can verify.

A `Ledger` appends the events of a topic to a Merkle tree, and signs checkpoints of that tree, which
independent witnesses can cosign. A `Receipt` proves that an event is in the ledger, and `verify_receipt`
checks one without a node or an engine.

Checkpoints, tiles and proofs use the transparency log formats of c2sp.org, so that existing witnesses and
verifiers work with them. The tree holds only salted hashes, so an event's data can be erased without
invalidating the tree.

Start with `declarations` and `ledger`, which are the public API. `sequencing` appends events to the tree,
`sealing` signs and publishes checkpoints, and `merkle` has the algorithms. The `ethereum` package connects an
app to an Ethereum chain.
"""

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
