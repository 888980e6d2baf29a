"""What the store guarantees, by the number of servers that vote."""

from collections.abc import Mapping

from coterie import Durability
from coterie.engines.api import Guarantees, StoreGuarantees

from ..records.small import small_store


def guarantees(voters: int, *, in_memory: bool = False) -> StoreGuarantees:
    """Return the Store's guarantees. `in_memory` is true of a server that was started with `-dev`."""
    on_disk = Durability.MACHINE_LOSS if voters >= 3 else Durability.POWER_LOSS
    return small_store(
        "consul",
        Durability.NONE if in_memory else on_disk,
        "A commit holds about 380 KB. Only Consul 1.7.3 was tested.",
        max_value_bytes=256 * 1024,
        max_commit_keys=48,  # A transaction has 64 steps. Stamps, leases and fences need the others.
    )


CONFIGURATIONS: Mapping[str, Guarantees] = {
    "with three servers or more": (guarantees(3),),
    "with one server": (guarantees(1),),
}
