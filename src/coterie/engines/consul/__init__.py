"""The Consul engine: a small linearizable Store, for teams that run Consul already."""

from __future__ import annotations

from coterie.lowlevel import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="consul",
    aliases=("consuls",),
    open="coterie.engines.consul.engine:open_engine",
    describe="coterie.engines.consul.engine:describe",
    guarantees="coterie.engines.consul.guarantees:CONFIGURATIONS",
)
