"""What the store guarantees, by the number of members that vote."""

from collections.abc import Mapping

from coterie import Durability
from coterie.engines.api import Guarantees, StoreGuarantees

from ..records.small import small_store


def guarantees(voters: int) -> StoreGuarantees:
    """Return what an ensemble guarantees."""
    return small_store(
        "zookeeper",
        Durability.MACHINE_LOSS if voters >= 3 else Durability.POWER_LOSS,
        "A commit holds about 1 MB. The servers must not have forceSync=no, which clients cannot see.",
        max_value_bytes=512 * 1024,
        max_commit_keys=128,
    )


CONFIGURATIONS: Mapping[str, Guarantees] = {
    "with three members or more": (guarantees(3),),
    "with one member": (guarantees(1),),
}
