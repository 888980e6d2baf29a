"""The settings of the etcd engine, parsed from its URL."""

from dataclasses import dataclass
from typing import Annotated, Literal

from coterie._core.engines.common.urls import as_fields, options_of, split_url
from coterie._core.ranges import StringPattern, Timeout
from coterie.engines.api import mask_url
from coterie.errors import InvalidConfiguration

from ..urls import CERTIFICATES, ClientConfig, login_of, servers_of


@dataclass(frozen=True, kw_only=True)
class EtcdConfig(ClientConfig):
    """The members' addresses, the login, and the client's limits. Validated on construction."""

    endpoints: tuple[str, ...]
    """`host:port` of each member. The client uses one until it fails."""
    prefix: Annotated[str, StringPattern(r"[^/\0][^\0]*", "a string that does not begin with a slash")] = (
        "coterie"
    )
    """The first path segment of all keys in etcd. Programs that share data use the same prefix."""
    compact: Literal["alone", "always"] = "alone"
    """When the engine compacts etcd's history: only while all keys are Coterie's, or always."""
    operation_timeout_s: Timeout = 10.0
    """How long a call is tried, on one member after another, before it fails."""
    attempt_timeout_s: float = 2.5
    """How long a read waits for one member before it is sent to another."""
    max_in_flight: int = 1024
    """How many calls are sent at a time; others wait."""
    max_waiting: int = 65_536
    """How many calls may wait for their answers; more are refused."""

    @classmethod
    def from_url(cls, url: str) -> EtcdConfig:
        """Return the configuration for `etcd://user:password@host1:2379,host2:2379?prefix=shop`.

        The scheme `etcds` is for TLS, which the options `ca_file` and `cert_file` with `key_file` imply.
        """
        parts = split_url(url)
        if (
            parts.scheme not in {"etcd", "etcds"}
            or not parts.netloc
            or parts.path not in {"", "/"}
            or parts.fragment
        ):
            raise InvalidConfiguration(
                f"{mask_url(url)!r} must name at least one etcd member",
                hint="write etcd://user:password@host1:2379,host2:2379?prefix=shop",
            )
        options = options_of(parts, ("prefix", "compact", "timeout_s", *CERTIFICATES))
        tls = parts.scheme == "etcds" or any(name in options for name in CERTIFICATES)
        endpoints = servers_of(parts, 2379)
        return cls(endpoints=endpoints, tls=tls, **login_of(parts), **as_fields(cls, options))

    @property
    def server_name(self) -> str:
        """The members' addresses, without credentials, for use in error messages."""
        return f"etcd at {','.join(self.endpoints)}"
