"""The SQLite engine: durable and linearizable on one machine, for one or more processes.

Every process reads the database file directly, but only one process writes it: the *leader*, which holds a
file lock. The other processes are *followers* and send their writes to the leader over a Unix socket. SQLite
allows one writer at a time anyway, and a single leader can combine the writes of all processes into one
transaction (group commit) and notify their watches without polling.

When the leader dies, the kernel releases its lock and a follower takes over. The results of followers'
operations are stored in the same transaction as the operations, so a follower can resend an operation to the
new leader without it being applied twice.

Read `member.py` first for the two roles, then `writer.py` and `batch.py` for the write path.
"""

from ...ports.engine import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="sqlite",
    open="coterie._core.engines.sqlite.engine:open_engine",
    open_persistent="coterie._core.engines.sqlite.engine:open_local_engine",
    migrations="coterie._core.engines.sqlite.migrations:SqliteMigrations",
    guarantees="coterie._core.engines.sqlite.guarantees:CONFIGURATIONS",
)
