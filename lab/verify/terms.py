"""What a system promises: this decides whether a violation is a bug or was to be expected."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from coterie._core.ports import Consistency, Durability, LogGuarantees, StoreGuarantees

from .workload import Promise

__all__ = ["Terms"]

_NEEDED = {
    "kill": Durability.PROCESS_CRASH,
    "restart": Durability.PROCESS_CRASH,
    "failover": Durability.MACHINE_LOSS,
}
"""The durability without which a fault may lose writes."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Terms:
    """The promises of one system."""

    consistency: Consistency = Consistency.LINEARIZABLE
    store_durability: Durability
    log_durability: Durability
    notes: tuple[str, ...] = ()
    """The engine's own remarks on its guarantees."""

    @classmethod
    def of(cls, store: StoreGuarantees | None, log: LogGuarantees | None) -> Terms:
        """Return what the ports of an engine promise. What is None is not judged."""
        ports = [port for port in (store, log) if port is not None]
        if not ports:  # Only rows. The laboratory has them synced to the disks of a quorum.
            return cls(store_durability=Durability.MACHINE_LOSS, log_durability=Durability.NONE)
        return cls(
            consistency=Consistency.LINEARIZABLE if store is None else store.consistency,
            store_durability=ports[0].durability,
            log_durability=ports[-1].durability,
            notes=tuple(dict.fromkeys(note for port in ports for note in port.notes)),
        )

    def why_not(self, workload: str, promise: Promise, faults: Collection[str]) -> str:
        """Return why a promise is not made in a run in which `faults` happened; empty if it is made."""
        if promise.never:
            return promise.never
        if volatile := self.why_not_durable(workload, faults):
            return volatile
        if self.consistency < Consistency.LINEARIZABLE:
            return f"reads are {self.consistency}, not {Consistency.LINEARIZABLE}"
        return ""

    def why_not_durable(self, workload: str, faults: Collection[str]) -> str:
        """Return which of `faults` may lose writes; empty if none may."""
        log, store = self.log_durability, self.store_durability
        durability = {"log": log, "topics": min(log, store)}.get(workload, store)
        for fault in sorted(faults):
            needed = _NEEDED.get(fault, Durability.NONE)
            if durability < needed:
                return f"{fault}: writes outlive {durability or 'nothing'} here, not {needed}"
        return ""
