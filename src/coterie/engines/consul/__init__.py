"""The Consul engine: a small linearizable Store, for teams that run Consul already."""

from __future__ import annotations

from ...ports.engine import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="consul",
    aliases=("consuls",),
    open="coterie.engines.consul.engine:open_engine",
    describe="coterie.engines.consul.engine:describe",
    guarantees="coterie.engines.consul.guarantees:CONFIGURATIONS",
    servers={"consul": "coterie.testing.lab.consul:Consul"},
)
