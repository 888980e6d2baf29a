"""The PostgreSQL engine: durable and linearizable for any number of machines, on a database they share."""

from __future__ import annotations

from ...ports.engine import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="postgres",
    aliases=("postgresql",),
    open="coterie.engines.postgres.engine:open_engine",
    describe="coterie.engines.postgres.engine:describe",
    open_participant="coterie.engines.postgres.participant:PostgresParticipant",
    guarantees="coterie.engines.postgres.guarantees:CONFIGURATIONS",
    requirement="coterie[postgres]",
    servers={"postgres": "coterie.testing.lab.postgres:Postgres"},
)
