"""The Consul engine: a small linearizable Store, for teams that run Consul already."""

from __future__ import annotations

from coterie._core.ports.engine import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="consul",
    aliases=("consuls",),
    open="coterie.engines.consul.engine:open_engine",
    describe="coterie.engines.consul.engine:describe",
    guarantees="coterie.engines.consul.guarantees:CONFIGURATIONS",
    servers={"consul": "lab.servers.consul:Consul"},
)
