"""The Apache Cassandra engine, which stores the rows of large maps.

It provides neither a Store nor a Log. `rows` implements the `Rows` port, and `session` connects to the
cluster and creates the table.
"""

from coterie.engines.api import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="cassandra",
    aliases=("cassandras",),
    purpose="Cassandra stores only large maps: pass its URL to --rows",
    open_rows="coterie.engines.cassandra.rows:CassandraRows",
    requirement="coterie[cassandra]",
)
