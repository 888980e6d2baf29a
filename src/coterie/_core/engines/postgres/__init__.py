"""The PostgreSQL engine: durable and linearizable for any number of machines, on a database they share."""

from __future__ import annotations

from ...ports.engine import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="postgres",
    aliases=("postgresql",),
    open="coterie._core.engines.postgres.engine:open_engine",
    describe="coterie._core.engines.postgres.engine:describe",
    open_participant="coterie._core.engines.postgres.participant:PostgresParticipant",
    guarantees="coterie._core.engines.postgres.guarantees:CONFIGURATIONS",
    requirement="coterie[postgres]",
)
