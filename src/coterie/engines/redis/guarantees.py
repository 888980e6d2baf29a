"""The guarantees of Redis and Valkey, which depend on the server's persistence settings."""

from collections.abc import Mapping

from coterie import Durability
from coterie.engines.api import Consistency, Guarantees, LogGuarantees, SharingScope, StoreGuarantees

_PROMOTION = "One primary: promoting a replica loses acknowledged writes."
_CLOCK = "Leases follow the server's wall clock."

Notes = tuple[str, ...]


def guarantees(durability: Durability, notes: Notes = ()) -> tuple[StoreGuarantees, LogGuarantees]:
    """Return what a store and a log promise on a server of this durability."""
    store = StoreGuarantees(
        engine="redis",
        consistency=Consistency.LINEARIZABLE,
        durability=durability,
        scope=SharingScope.NETWORK,
        max_bulk_keys=1024,
        min_lease_s=0.1,
        notes=(_PROMOTION, _CLOCK, *notes),
    )
    log = LogGuarantees(
        engine="redis", durability=durability, scope=SharingScope.NETWORK, notes=(_PROMOTION, *notes)
    )
    return store, log


def durability_of(settings: Mapping[str, str], *, aof: bool = False) -> tuple[Durability, Notes]:
    """Return the durability that a server's settings give, and notes on what limits it.

    `settings` is empty if `CONFIG GET` is forbidden. `aof` says whether `INFO` reports an append-only file.
    """
    if settings.get("appendonly", "yes" if aof else "no") != "yes":
        return Durability.NONE, (
            "appendonly is off: writes since the last snapshot are lost when the server stops.",
        )
    synced = settings.get("appendfsync", "")
    if synced == "always":
        if settings.get("no-appendfsync-on-rewrite") == "yes":
            return Durability.PROCESS_CRASH, (
                "no-appendfsync-on-rewrite is on: Redis does not fsync during a rewrite.",
            )
        return Durability.POWER_LOSS, ()
    if synced == "no":
        return Durability.PROCESS_CRASH, ("appendfsync is no: the last writes are lost in a power failure.",)
    if synced == "everysec":
        # While a sync is running, the server answers before it writes to the file, for up to two seconds.
        return Durability.NONE, ("appendfsync is everysec: a crash may lose the last two seconds of writes.",)
    return Durability.NONE, ("CONFIG GET is forbidden, so appendfsync is assumed to be everysec.",)


CONFIGURATIONS: Mapping[str, Guarantees] = {
    f"with `appendfsync {synced}`": guarantees(*durability_of({"appendonly": "yes", "appendfsync": synced}))
    for synced in ("always", "no", "everysec")
}
