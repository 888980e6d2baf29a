"""The URL of a keyspace on Cassandra."""

from dataclasses import dataclass
from typing import Annotated

from coterie._core.engines.common.urls import as_fields, options_of, split_url
from coterie._core.ranges import Range, StringPattern, Timeout
from coterie.errors import InvalidConfiguration

from ..urls import CERTIFICATES, ClientConfig, login_of, servers_of


@dataclass(frozen=True, kw_only=True)
class CassandraConfig(ClientConfig):
    """The contact points, the keyspace, the login, and the client's limits."""

    servers: tuple[str, ...]
    """`host:port` of the contact points, from which the driver discovers the other members."""
    keyspace: Annotated[
        str, StringPattern(r"[a-z][a-z0-9_]{0,47}", "up to 48 lowercase letters, digits and _")
    ] = "coterie"
    datacenter: str = ""
    """The datacenter that takes the requests; by default that of the first server which answers."""
    replicas: Annotated[int, Range(0, 9)] = 0
    """The replication factor per datacenter of a new keyspace. 0 means 3, or 1 for a single member."""
    operation_timeout_s: Timeout = 10.0

    @classmethod
    def from_url(cls, url: str) -> CassandraConfig:
        """Parse `cassandra://user:password@host:9042,host:9042/keyspace?datacenter=NAME`."""
        parts = split_url(url)
        if parts.fragment or not parts.netloc:
            raise InvalidConfiguration(
                "invalid Cassandra URL", hint="write cassandra://host:9042,host:9042/keyspace"
            )
        options = options_of(parts, ("datacenter", "replicas", "timeout_s", *CERTIFICATES))
        return cls(
            servers=servers_of(parts, 9042),
            keyspace=parts.path.removeprefix("/") or "coterie",
            tls=parts.scheme == "cassandras",
            **login_of(parts),
            **as_fields(cls, options),
        )
