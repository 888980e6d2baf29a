"""The guarantees that an engine declares. They decide whether a violation is a bug, or is expected."""

from collections.abc import Collection
from dataclasses import dataclass

from coterie._core.ports import Consistency, Durability, LogGuarantees, StoreGuarantees

from .workload import Promise

_NEEDED_DURABILITY = {
    "kill": Durability.PROCESS_CRASH,
    "restart": Durability.PROCESS_CRASH,
    "failover": Durability.MACHINE_LOSS,
}
"""For each kind of fault, the durability that an engine needs to lose no writes in it."""


@dataclass(frozen=True, kw_only=True, slots=True)
class DeclaredGuarantees:
    """The consistency and the durability that the engine under test declares."""

    consistency: Consistency = Consistency.LINEARIZABLE
    store_durability: Durability
    log_durability: Durability
    notes: tuple[str, ...] = ()
    """The engine's own remarks on its guarantees."""

    @classmethod
    def of(cls, store: StoreGuarantees | None, log: LogGuarantees | None) -> DeclaredGuarantees:
        """Combine the guarantees of an engine's store and log. A port that the engine lacks is None."""
        ports = [port for port in (store, log) if port is not None]
        if not ports:  # Only rows. The lab has them synced to the disks of a quorum.
            return cls(store_durability=Durability.MACHINE_LOSS, log_durability=Durability.NONE)
        return cls(
            consistency=Consistency.LINEARIZABLE if store is None else store.consistency,
            store_durability=ports[0].durability,
            log_durability=ports[-1].durability,
            notes=tuple(dict.fromkeys(note for port in ports for note in port.notes)),
        )

    def why_not(self, workload: str, promise: Promise, faults: Collection[str]) -> str:
        """Return why the engine does not guarantee a property under `faults`; empty if it does."""
        if promise.never:
            return promise.never
        volatile = self.why_not_durable(workload, faults)
        if volatile:
            return volatile
        if self.consistency < Consistency.LINEARIZABLE:
            return f"reads are {self.consistency}, not {Consistency.LINEARIZABLE}"
        return ""

    def why_not_durable(self, workload: str, faults: Collection[str]) -> str:
        """Return a message that names a fault in which the engine may lose writes; empty if there is none."""
        log = self.log_durability
        store = self.store_durability
        durability = {"log": log, "topics": min(log, store)}.get(workload, store)
        for fault in sorted(faults):
            needed = _NEEDED_DURABILITY.get(fault, Durability.NONE)
            if durability < needed:
                return f"{fault}: writes outlive {durability or 'nothing'} here, not {needed}"
        return ""
