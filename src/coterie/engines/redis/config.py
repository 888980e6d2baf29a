"""The engine's URL and its bounds."""

from __future__ import annotations

from dataclasses import dataclass, field
from urllib.parse import unquote

from ...errors import InvalidConfiguration
from ...ports.engine import mask_url
from ..common.urls import options_of, split_url, validate_certificates

__all__ = ["RedisConfig"]

_SCHEMES = {"redis": False, "valkey": False, "rediss": True, "valkeys": True}
"""The schemes of the engine's URLs, and whether each means TLS."""
_OPTIONS = {"prefix", "ca_file", "cert_file", "key_file"}


@dataclass(frozen=True, kw_only=True, slots=True)
class RedisConfig:
    """The server's address, the login, and the bounds that the client keeps. Validated on construction."""

    host: str = "127.0.0.1"
    port: int = 6379
    database: int = 0
    user: str = ""
    password: str = field(default="", repr=False)
    tls: bool = False
    ca_file: str = ""
    """The certificates to verify the server with; those of the machine when empty."""
    cert_file: str = ""
    """The client's certificate, with `key_file`, for a server that asks for one."""
    key_file: str = ""
    prefix: str = "coterie"
    """All keys on the server begin with it in braces. Programs that share data have the same prefix."""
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
    url: str = field(default="", repr=False, compare=False)
    """What `from_url` was given."""

    def __post_init__(self) -> None:
        if not self.host:
            raise InvalidConfiguration("the URL names no host", hint="write redis://host:6379/0")
        if not 0 < self.port < 65536:
            raise InvalidConfiguration(f"the port must be between 1 and 65535, not {self.port}")
        if not self.prefix or any(mark in self.prefix for mark in "{}"):
            raise InvalidConfiguration(f"the prefix must be a text without braces, not {self.prefix!r}")
        validate_certificates(
            tls=self.tls, ca_file=self.ca_file, cert_file=self.cert_file, key_file=self.key_file
        )

    @property
    def key_prefix(self) -> str:
        """What all keys on the server begin with."""
        return f"{{{self.prefix}}}:"

    @property
    def server_name(self) -> str:
        """What messages call the server: its address, without credentials."""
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
                "the URL names several servers, and only one primary is linearizable",
                hint="name the primary; replicas serve as its backup only",
            )
        try:
            port = parts.port or 6379
            database = int(parts.path.strip("/") or 0)
        except ValueError as error:
            raise InvalidConfiguration(
                f"{mask_url(url)!r} has no proper port or database: {error}",
                hint="write redis://host:6379/0",
            ) from None
        options = options_of(parts, _OPTIONS)
        return cls(
            url=url,
            host=parts.hostname or "",
            port=port,
            database=database,
            user=unquote(parts.username or ""),
            password=unquote(parts.password or ""),
            tls=_SCHEMES[parts.scheme],
            prefix=options.get("prefix", "coterie"),
            ca_file=options.get("ca_file", ""),
            cert_file=options.get("cert_file", ""),
            key_file=options.get("key_file", ""),
        )
