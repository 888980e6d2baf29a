"""What the SQLite engine guarantees for each value of its `synchronous` option."""

from collections.abc import Mapping

from ...ports.engine import Guarantees
from ...ports.guarantees import Consistency, Durability, SharingScope
from ...ports.log import LogGuarantees
from ...ports.store import StoreGuarantees

_NOTES = ("All processes are on one machine; the file must be on a local disk.",)


def guarantees(synchronous: str) -> tuple[StoreGuarantees, LogGuarantees]:
    """Return what a store and a log guarantee; `synchronous` is `full` or `normal`."""
    durability = Durability.POWER_LOSS if synchronous == "full" else Durability.PROCESS_CRASH
    store = StoreGuarantees(
        engine="sqlite",
        consistency=Consistency.LINEARIZABLE,
        durability=durability,
        scope=SharingScope.MACHINE,
        min_lease_s=0.05,
        notes=_NOTES,
    )
    log = LogGuarantees(engine="sqlite", durability=durability, scope=SharingScope.MACHINE, notes=_NOTES)
    return store, log


CONFIGURATIONS: Mapping[str, Guarantees] = {
    "": guarantees("full"),
    "with `synchronous=normal`": guarantees("normal"),
}
