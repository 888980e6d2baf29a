"""The engine's URL and its bounds."""

from __future__ import annotations

import re
import ssl
from dataclasses import dataclass, field
from urllib.parse import unquote

from ...errors import InvalidConfiguration
from ..common.urls import options_of, split_url, tls_context, validate_certificates

__all__ = ["NatsConfig"]

_OPTIONS = {"prefix", "replicas", "monitor", "ca_file", "cert_file", "key_file", "creds_file"}
_PREFIX = re.compile(r"[A-Za-z0-9-]{1,32}")


@dataclass(frozen=True, kw_only=True, slots=True)
class NatsConfig:
    """The servers' addresses, the login, and the bounds that the client keeps. Validated on construction."""

    servers: tuple[str, ...]
    """`host:port` of each member. The client uses one until it fails."""
    user: str = ""
    password: str = field(default="", repr=False)
    token: str = field(default="", repr=False)
    creds_file: str = ""
    """A NATS credentials file, instead of user and password."""
    tls: bool = False
    ca_file: str = ""
    cert_file: str = ""
    key_file: str = ""
    prefix: str = "coterie"
    """The names of all streams and subjects begin with it. Programs that share data have the same prefix."""
    replicas: int = 0
    """How many members keep each stream: 1, 3 or 5; 0 is 3 on a cluster and 1 on a single server."""
    monitor: tuple[str, ...] = ()
    """The members' monitoring addresses, `http://host:8222`, which tell how they sync what they store."""
    connect_timeout_s: float = 2.0
    """How long it may take to connect to one server; then the client tries the next."""
    operation_timeout_s: float = 15.0
    """How long an operation waits for its result before it fails. A failover takes 4 to 10 s."""
    max_waiting: int = 65_536
    """How many operations may wait to be sent; more are refused."""
    url: str = field(default="", repr=False, compare=False)
    """What `from_url` was given."""

    def __post_init__(self) -> None:
        if not self.servers or not all(self.servers):
            raise InvalidConfiguration("the URL names no server", hint="write nats://host:4222")
        if not _PREFIX.fullmatch(self.prefix):
            raise InvalidConfiguration(
                f"the prefix must be up to 32 letters, digits and dashes, not {self.prefix!r}"
            )
        if self.replicas not in {0, 1, 3, 5}:
            raise InvalidConfiguration(f"replicas must be 1, 3 or 5, not {self.replicas}")
        validate_certificates(
            tls=self.tls, ca_file=self.ca_file, cert_file=self.cert_file, key_file=self.key_file
        )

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
        options = options_of(parts, _OPTIONS)
        login, _, hosts = parts.netloc.rpartition("@")
        user, colon, password = login.partition(":")
        replicas = options.get("replicas", "0")
        return cls(
            url=url,
            servers=tuple(_with_port(host) for host in hosts.split(",")),
            user=unquote(user) if colon else "",
            password=unquote(password),
            token="" if colon else unquote(user),
            creds_file=options.get("creds_file", ""),
            tls=parts.scheme == "natss",
            ca_file=options.get("ca_file", ""),
            cert_file=options.get("cert_file", ""),
            key_file=options.get("key_file", ""),
            prefix=options.get("prefix", "coterie"),
            replicas=int(replicas) if replicas.isdigit() else -1,
            monitor=tuple(filter(None, options.get("monitor", "").split(","))),
        )

    def tls_context(self) -> ssl.SSLContext | None:
        """Return what a client verifies the servers with; None without TLS."""
        return tls_context(self.ca_file, self.cert_file, self.key_file) if self.tls else None


def _with_port(host: str) -> str:
    name, colon, port = host.rpartition(":")
    if not colon or port.endswith("]"):
        return f"{host}:4222" if host else ""
    if not port.isdigit() or not 0 < int(port) < 65536 or not name:
        raise InvalidConfiguration(f"{host!r} is not the address of a server", hint="write host:4222")
    return host
