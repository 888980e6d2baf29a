"""The NATS engine, on JetStream: one server or a cluster."""

from __future__ import annotations

from ...ports.engine import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="nats",
    aliases=("natss",),
    open="coterie.engines.nats.engine:open_engine",
    describe="coterie.engines.nats.engine:describe",
    open_topic="coterie.engines.nats.external:open_topic",
    guarantees="coterie.engines.nats.guarantees:CONFIGURATIONS",
    requirement="coterie[nats]",
    servers={"nats": "coterie.testing.lab.nats:Nats"},
)
