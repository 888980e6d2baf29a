"""What the store guarantees on Spanner, and on its emulator."""

from collections.abc import Mapping

from coterie import Durability
from coterie.engines.api import Consistency, Guarantees, SharingScope, StoreGuarantees

EXPERIMENTAL = "Experimental: passes the suite on Google's emulator; never run on Spanner itself."
MAX_COMMIT_BYTES = 32 * 2**20
"""The most bytes of values in a commit. Spanner allows 100 MiB, but each value is sent twice, in Base64."""


def guarantees(*, emulator: bool) -> StoreGuarantees:
    """Return what Spanner guarantees according to its documentation, or what the emulator does."""
    return StoreGuarantees(
        engine="spanner",
        consistency=Consistency.LINEARIZABLE,
        durability=Durability.NONE if emulator else Durability.MACHINE_LOSS,
        scope=SharingScope.NETWORK,
        notes=(EXPERIMENTAL, f"A commit holds {MAX_COMMIT_BYTES >> 20} MiB."),
    )


CONFIGURATIONS: Mapping[str, Guarantees] = {
    "": (guarantees(emulator=False),),
    "on the emulator": (guarantees(emulator=True),),
}
