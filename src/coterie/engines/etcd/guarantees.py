"""What the store guarantees, by the number of members and their version."""

from collections.abc import Mapping

from coterie import Durability
from coterie.engines.api import Consistency, Guarantees, SharingScope, StoreGuarantees

_STALE_READS_FIXED = (3, 6, 9)
"""Versions before this one may return stale reads."""
_CORRUPTS = ((3, 5, 0), (3, 5, 3))
"""The first version that can corrupt its data, and the version that fixed it."""


def guarantees(members: int, version: str = "3.6.16") -> StoreGuarantees:
    """Return the Store's guarantees, given the number of voting members and etcd's version.

    `members` is 0 and `version` is empty if they are unknown.
    """
    number = _parse_version(version)
    notes = []
    if members < 3:
        voters = f"{members or 'An unknown number of'} members vote"
        if members == 1:
            voters = "There is one member"
        notes.append(f"{voters}, so writes do not survive the loss of a machine.")
    if not number:
        notes.append("The user is not allowed to read etcd's version: check that it is 3.6.9 or newer.")
    elif _CORRUPTS[0] <= number < _CORRUPTS[1]:
        notes.append(f"etcd {version} can corrupt its data when it is killed: upgrade.")
    elif number < _STALE_READS_FIXED:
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


def _parse_version(version: str) -> tuple[int, ...]:
    digits = [part for part in version.partition("-")[0].split(".") if part.isdigit()]
    return tuple(int(part) for part in digits)


CONFIGURATIONS: Mapping[str, Guarantees] = {
    "with three members or more": (guarantees(3),),
    "with one member": (guarantees(1),),
}
