"""What the engine guarantees, by the number of replicas and by whether brokers sync."""

from collections.abc import Mapping

from coterie import Durability
from coterie.engines.api import Guarantees, LogGuarantees, SharingScope

_NOT_SYNCED = "Brokers acknowledge without fsync: if all lose power, the last records are lost."


def guarantees(*, replicas: int, synced: bool) -> LogGuarantees:
    """Return the Log's guarantees, given the replication factor and whether brokers sync each write."""
    if not synced:
        durability = Durability.PROCESS_CRASH
    else:
        durability = Durability.MACHINE_LOSS if replicas >= 3 else Durability.POWER_LOSS
    return LogGuarantees(
        engine="kafka",
        durability=durability,
        scope=SharingScope.NETWORK,
        notes=() if synced else (_NOT_SYNCED,),
    )


CONFIGURATIONS: Mapping[str, Guarantees] = {
    "with three brokers or more": (guarantees(replicas=3, synced=True),),
    "with one broker": (guarantees(replicas=1, synced=True),),
    "with `sync=no`": (guarantees(replicas=3, synced=False),),
}
