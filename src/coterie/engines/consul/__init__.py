"""The Consul engine: a linearizable Store for small amounts of data, for teams that already run Consul.

The Store logic is in `coterie.engines.records`. Start with `server`, which maps records to Consul's key-value
entries and transactions; `client` speaks the HTTP API.
"""

from coterie.engines.api import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="consul",
    aliases=("consuls",),
    open="coterie.engines.consul.engine:open_engine",
    open_persistent="coterie.engines.consul.engine:open_persistent_engine",
    describe="coterie.engines.consul.engine:describe",
    guarantees="coterie.engines.consul.guarantees:CONFIGURATIONS",
)
