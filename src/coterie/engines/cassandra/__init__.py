"""Apache Cassandra: the rows of large maps. It has neither a Store nor a Log."""

from __future__ import annotations

from coterie.lowlevel import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="cassandra",
    aliases=("cassandras",),
    purpose="it keeps only large maps: give its URL to --rows",
    open_rows="coterie.engines.cassandra.rows:CassandraRows",
    requirement="coterie[cassandra]",
)
