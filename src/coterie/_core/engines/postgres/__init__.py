"""The PostgreSQL engine: durable and linearizable for any number of machines that share a database.

Each client batches its commits into one call of a stored procedure (`sql/routines/store.sql`). The procedure
takes advisory locks only on what the batch touches, so unrelated commits run in parallel. Every batch has a
number in a session and records its response, so it can be resent after a lost connection without being
applied twice.

Watches and log readers are fed by polling (`poller.py`, `changes.py`). NOTIFY only carries hints that trigger
a poll sooner, so the engine stays correct when notifications are lost, as they are behind a connection
pooler.

Read `store.py` first, then `lane.py` and `sql/routines/store.sql` for the path of a commit. The tables
are in `sql/tables.sql`.
"""

from ...ports.engine import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="postgres",
    aliases=("postgresql",),
    open="coterie._core.engines.postgres.engine:open_engine",
    describe="coterie._core.engines.postgres.engine:describe",
    migrations="coterie._core.engines.postgres.migrations:PostgresMigrations",
    open_participant="coterie._core.engines.postgres.participant:PostgresParticipant",
    guarantees="coterie._core.engines.postgres.guarantees:CONFIGURATIONS",
    requirement="coterie[postgres]",
)
