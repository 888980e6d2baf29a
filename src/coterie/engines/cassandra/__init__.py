"""Apache Cassandra: the rows of large maps. It has neither a Store nor a Log."""

from __future__ import annotations

from coterie._core.ports.engine import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="cassandra",
    aliases=("cassandras",),
    open_rows="coterie.engines.cassandra.rows:CassandraRows",
    requirement="coterie[cassandra]",
    servers={"cassandra": "lab.servers.cassandra:Cassandra"},
)
