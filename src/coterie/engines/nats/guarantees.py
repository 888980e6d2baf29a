"""What the engine guarantees, by the number of replicas and by how the servers sync."""

from __future__ import annotations

from collections.abc import Mapping

from ...ports.engine import Guarantees
from ...ports.guarantees import Consistency, Durability, Scope
from ...ports.log import LogGuarantees
from ...ports.store import StoreGuarantees

__all__ = ["CONFIGURATIONS", "guarantees"]

_NOT_SYNCED = (
    "Servers sync every two minutes by default: a power loss of all members takes the writes since.",
    "With sync_interval always, seen by ?monitor=, writes outlive more.",
)
_STORE_NOTES = (
    "A page under a prefix with more than 1,000 keys may show keys that change all the time as they are now.",
    "Transactions cannot scan.",
)


def guarantees(*, replicas: int, synced: bool) -> tuple[StoreGuarantees, LogGuarantees]:
    """Return what a store and a log promise. `synced` is whether all servers were seen to sync always."""
    if not synced:
        durability = Durability.PROCESS_CRASH
    else:
        durability = Durability.MACHINE_LOSS if replicas >= 3 else Durability.POWER_LOSS
    notes = () if synced else _NOT_SYNCED
    store = StoreGuarantees(
        shared_checks=False,
        range_checks=False,
        engine="nats",
        consistency=Consistency.LINEARIZABLE,
        durability=durability,
        scope=Scope.NETWORK,
        max_value_bytes=512 * 1024,
        min_lease_s=0.2,
        lease_s=15.0,
        notes=(*_STORE_NOTES, *notes),
    )
    log = LogGuarantees(
        engine="nats",
        durability=durability,
        scope=Scope.NETWORK,
        sparse_offsets=True,
        max_record_bytes=512 * 1024,
        max_partitions=64,
        notes=notes,
    )
    return store, log


CONFIGURATIONS: Mapping[str, Guarantees] = {
    configuration: guarantees(replicas=replicas, synced=synced)
    for configuration, replicas, synced in (
        ("with three replicas that sync always", 3, True),
        ("with one server that syncs always", 1, True),
        ("where that cannot be seen", 3, False),
    )
}
