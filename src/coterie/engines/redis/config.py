"""The settings of the Redis engine, parsed from its URL."""

from dataclasses import dataclass
from typing import Annotated

from coterie._core.engines.common.urls import as_fields, options_of, split_url
from coterie._core.ranges import Range, StringPattern
from coterie.engines.api import mask_url
from coterie.errors import InvalidConfiguration

from ..urls import CERTIFICATES, ClientConfig, login_of

_SCHEMES = {"redis": False, "valkey": False, "rediss": True, "valkeys": True}
"""The schemes of the engine's URLs, and whether each means TLS."""


@dataclass(frozen=True, kw_only=True)
class RedisConfig(ClientConfig):
    """The server's address, the login, and the client's limits. Validated on construction."""

    host: str = "127.0.0.1"
    port: Annotated[int, Range(1, 65535)] = 6379
    database: int = 0
    prefix: Annotated[str, StringPattern(r"[^{}]+", "a string without braces")] = "coterie"
    """The namespace of all keys on the server. Programs that share data use the same prefix."""
    needs_appendonly: bool = False
    """Whether a server without an append-only file is refused."""
    connect_timeout_s: float = 5.0
    operation_timeout_s: float = 5.0
    """How long an operation waits for its answer before it fails."""
    reconnect_min_s: float = 0.05
    reconnect_max_s: float = 1.0
    max_waiting: int = 65_536
    """How many operations may wait for their answers; more are refused."""
    max_kept_changes: int = 4096
    """How many commits the server keeps for watches that lost their connection. After more than that, a watch
    begins again with a snapshot."""

    @property
    def key_prefix(self) -> str:
        """The prefix of all keys on the server, such as `{coterie}:`."""
        return f"{{{self.prefix}}}:"

    @property
    def server_name(self) -> str:
        """The server's address, without credentials, for use in error messages."""
        return f"{self.host}:{self.port}"

    @classmethod
    def from_url(cls, url: str) -> RedisConfig:
        """Return the configuration that `url` stands for.

        `redis://user:password@host:6379/0?prefix=shop`, or with `valkey`; `rediss` and `valkeys` for TLS,
        with the options `ca_file`, `cert_file` and `key_file`.
        """
        parts = split_url(url)
        if parts.scheme not in _SCHEMES or parts.fragment:
            raise InvalidConfiguration(
                f"{mask_url(url)!r} is not a Redis URL", hint="write redis://host:6379/0"
            )
        if "," in parts.netloc:
            raise InvalidConfiguration(
                "a Redis URL must name only one server, because only the primary is linearizable",
                hint="name the primary; replicas serve as its backup only",
            )
        try:
            port = parts.port or 6379
            database = int(parts.path.strip("/") or 0)
        except ValueError:
            raise InvalidConfiguration(
                f"{mask_url(url)!r} has an invalid port or database number",
                hint="write redis://host:6379/0",
            ) from None
        if not parts.hostname:
            raise InvalidConfiguration("the URL must name a host", hint="write redis://host:6379/0")
        tls = _SCHEMES[parts.scheme]
        given = login_of(parts) | as_fields(cls, options_of(parts, ("prefix", *CERTIFICATES)))
        return cls(host=parts.hostname, port=port, database=database, tls=tls, **given)
