"""Connects to Cassandra, and creates the table if it is missing. All functions here block."""

from typing import NamedTuple
from uuid import NAMESPACE_URL, uuid5

from cassandra import policies
from cassandra.auth import PlainTextAuthProvider
from cassandra.cluster import EXEC_PROFILE_DEFAULT, Cluster, ExecutionProfile, Session
from cassandra.query import PreparedStatement, tuple_factory

from coterie._core.ports.addresses import split_address

from .config import CassandraConfig

_SPECULATE_S = 0.5
"""How long to wait before also sending a request to the next member (speculative execution)."""
_SCHEMA_S = 60.0
_TABLE = """
CREATE TABLE IF NOT EXISTS {table} (
  key text, path blob, writer bigint, number bigint, content blob, PRIMARY KEY (key, path, writer)
) WITH ID = '{id}' AND compaction = {{'class': 'LeveledCompactionStrategy'}}
"""
"""Creates the table. Its id is fixed, so that nodes that run this concurrently create the same table."""


class CassandraSession(NamedTuple):
    """A session of the driver, and its prepared statements."""

    driver: Session
    select: PreparedStatement
    insert: PreparedStatement
    delete: PreparedStatement


def cluster_of(config: CassandraConfig) -> Cluster:
    """Return the driver's object for the cluster, which is not connected yet."""
    profile = ExecutionProfile(
        policies.TokenAwarePolicy(policies.DCAwareRoundRobinPolicy(config.datacenter)),
        request_timeout=config.operation_timeout_s,
        row_factory=tuple_factory,
        speculative_execution_policy=policies.ConstantSpeculativeExecutionPolicy(_SPECULATE_S, 2),
    )
    return Cluster(
        [split_address(server) for server in config.servers],
        protocol_version=5,
        execution_profiles={EXEC_PROFILE_DEFAULT: profile},
        auth_provider=PlainTextAuthProvider(config.user, config.password) if config.user else None,
        ssl_context=config.tls_context(),
        connect_timeout=config.operation_timeout_s,
        control_connection_timeout=config.operation_timeout_s,
        reconnection_policy=policies.ExponentialReconnectionPolicy(0.5, 5, max_attempts=None),
    )


def open_session(config: CassandraConfig) -> CassandraSession:
    """Connect, create the schema if necessary, and prepare the statements. Raises the driver's errors."""
    cluster = cluster_of(config)
    try:
        session = cluster.connect()
        table = f'"{config.keyspace}".large_maps'
        session.default_fetch_size = None  # A key is read in one piece: pages are not isolated.
        keyspace = cluster.metadata.keyspaces.get(config.keyspace)
        if keyspace is None:
            alone = len(config.servers) == len(cluster.metadata.all_hosts()) == 1
            factor = config.replicas or (1 if alone else 3)
            session.execute(
                f'CREATE KEYSPACE IF NOT EXISTS "{config.keyspace}" WITH replication = '
                f"{{'class': 'NetworkTopologyStrategy', 'replication_factor': {factor}}}",
                timeout=_SCHEMA_S,
            )
        if keyspace is None or "large_maps" not in keyspace.tables:
            session.execute(_TABLE.format(table=table, id=uuid5(NAMESPACE_URL, table)), timeout=_SCHEMA_S)
        select = f"SELECT path, writer, number, content FROM {table} WHERE key = ?"  # noqa: S608 - validated
        insert = f"INSERT INTO {table} (key, path, writer, number, content) VALUES (?, ?, ?, ?, ?)"  # noqa: S608
        delete = f"DELETE FROM {table} USING TIMESTAMP ? WHERE key = ? AND path = ? AND writer = ?"  # noqa: S608
        return CassandraSession(
            session, *map(session.prepare, (select, f"{insert} USING TIMESTAMP ?", delete))
        )
    except BaseException:
        cluster.shutdown()
        raise
