"""What the store guarantees, by the number of members and their version."""

from __future__ import annotations

from collections.abc import Mapping

from coterie import Durability
from coterie.engines.api import Consistency, Guarantees, SharingScope, StoreGuarantees

__all__ = ["CONFIGURATIONS", "guarantees"]

_STALE = (3, 6, 9)
"""Versions before this one may return stale reads."""
_CORRUPTS = ((3, 5, 0), (3, 5, 3))
"""The first version that can corrupt its data, and the version that fixed it."""


def guarantees(members: int, version: str = "3.6.16") -> StoreGuarantees:
    """Return what a cluster guarantees. `members` that vote may be 0 and `version` empty: unknown."""
    number = _number(version)
    notes = []
    if members < 3:
        alone = "There is one member" if members == 1 else f"{members or 'An unknown number of'} members vote"
        notes.append(f"{alone}, so writes do not outlive the loss of a machine.")
    if not number:
        notes.append("The user may not ask for etcd's version: see that it is 3.6.9 or newer.")
    elif _CORRUPTS[0] <= number < _CORRUPTS[1]:
        notes.append(f"etcd {version} can corrupt its data when it is killed: upgrade.")
    elif number < _STALE:
        notes.append(
            f"etcd {version} may read stale data from a member that was stopped (SIGSTOP) meanwhile."
        )
    return StoreGuarantees(
        engine="etcd",
        consistency=Consistency.LINEARIZABLE,
        durability=Durability.MACHINE_LOSS if members >= 3 else Durability.POWER_LOSS,
        scope=SharingScope.NETWORK,
        max_commit_keys=128,
        min_lease_s=2.0,
        notes=("Lease times are whole seconds. A commit holds about 1.5 MiB.", *notes),
    )


def _number(version: str) -> tuple[int, ...]:
    digits = [part for part in version.partition("-")[0].split(".") if part.isdigit()]
    return tuple(int(part) for part in digits)


CONFIGURATIONS: Mapping[str, Guarantees] = {
    "with three members or more": (guarantees(3),),
    "with one member": (guarantees(1),),
}
