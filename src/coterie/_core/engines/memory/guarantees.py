"""What the memory engine guarantees."""

from collections.abc import Mapping

from ...ports.engine import Guarantees
from ...ports.guarantees import Consistency, Durability, SharingScope
from ...ports.log import LogGuarantees
from ...ports.store import StoreGuarantees
from ...ports.wire import WireGuarantees

_NOTES = ("Everything is lost when the process ends.",)

STORE = StoreGuarantees(
    engine="memory",
    consistency=Consistency.LINEARIZABLE,
    durability=Durability.NONE,
    scope=SharingScope.PROCESS,
    min_lease_s=0.05,
    notes=_NOTES,
)
LOG = LogGuarantees(engine="memory", durability=Durability.NONE, scope=SharingScope.PROCESS, notes=_NOTES)
WIRE = WireGuarantees(
    engine="memory", scope=SharingScope.PROCESS, notes=("Nodes of one process only; nothing leaves it.",)
)

CONFIGURATIONS: Mapping[str, Guarantees] = {"": (STORE, LOG, WIRE)}
