"""The engine's URL and its bounds."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from ...errors import InvalidConfiguration
from ..common.urls import (
    CERTIFICATES,
    ClientConfig,
    Prefix,
    as_fields,
    login_of,
    options_of,
    servers_of,
    split_url,
)

__all__ = ["NatsConfig"]


@dataclass(frozen=True, kw_only=True)
class NatsConfig(ClientConfig):
    """The servers' addresses, the login, and the bounds that the client keeps. Validated on construction."""

    servers: tuple[str, ...]
    """`host:port` of each member. The client uses one until it fails."""
    token: str = field(default="", repr=False)
    creds_file: str = ""
    """A NATS credentials file, instead of user and password."""
    prefix: Prefix = "coterie"
    """The names of all streams and subjects begin with it. Programs that share data have the same prefix."""
    replicas: Literal[0, 1, 3, 5] = 0
    """How many members keep each stream: 1, 3 or 5; 0 is 3 on a cluster and 1 on a single server."""
    monitor: tuple[str, ...] = ()
    """The members' monitoring addresses, `http://host:8222`, which tell how they sync what they store."""
    connect_timeout_s: float = 2.0
    """How long it may take to connect to one server; then the client tries the next."""
    operation_timeout_s: float = 15.0
    """How long an operation waits for its result before it fails. A failover takes 4 to 10 s."""
    max_waiting: int = 65_536
    """How many operations may wait to be sent; more are refused."""

    @property
    def server_name(self) -> str:
        """What messages call the servers: their addresses, without credentials."""
        return ",".join(self.servers)

    @classmethod
    def from_url(cls, url: str) -> NatsConfig:
        """Return the configuration that `url` stands for.

        `nats://user:password@host:4222,host:4222?prefix=shop`, or `nats://token@host`; `natss` with TLS, and
        the options `ca_file`, `cert_file`, `key_file`, `creds_file`, `replicas` and `monitor`.
        """
        parts = split_url(url)
        if parts.scheme not in {"nats", "natss"} or parts.fragment or parts.path.strip("/"):
            raise InvalidConfiguration("this is not a NATS URL", hint="write nats://host:4222,host:4222")
        options = options_of(parts, ("prefix", "replicas", "monitor", "creds_file", *CERTIFICATES))
        monitor = tuple(filter(None, options.pop("monitor", "").split(",")))
        login = login_of(parts)
        given = ({"token": login["user"]} if parts.password is None else login) | as_fields(cls, options)
        servers = servers_of(parts, 4222)
        return cls(servers=servers, tls=parts.scheme == "natss", monitor=monitor, **given)
