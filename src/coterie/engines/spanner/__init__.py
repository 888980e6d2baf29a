"""The Spanner engine: a linearizable Store. It is experimental, and has run only on Google's emulator.

The Store logic is in `coterie.engines.records`. Start with `server`, which stores records as rows; `store`
implements watches by polling a table of changes.
"""

from coterie.engines.api import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="spanner",
    aliases=("spanner-emulator",),
    open="coterie.engines.spanner.engine:open_engine",
    describe="coterie.engines.spanner.engine:describe",
    guarantees="coterie.engines.spanner.guarantees:CONFIGURATIONS",
    requirement="coterie[spanner]",
)
