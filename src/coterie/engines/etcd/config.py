"""The engine's URL and its bounds."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from urllib.parse import unquote

from ...errors import InvalidConfiguration
from ...ports.engine import mask_url
from ..common.urls import options_of, split_url, validate_certificates

__all__ = ["EtcdConfig"]

_ADDRESS = re.compile(r"(?:\[[0-9a-fA-F:.]+\]|[^\[\]:,/@\s]+)(?::\d{1,5})?")
_OPTIONS = {"prefix", "timeout_s", "ca_file", "cert_file", "key_file"}


@dataclass(frozen=True, kw_only=True, slots=True)
class EtcdConfig:
    """The members' addresses, the login, and the bounds that the client keeps. Validated on construction."""

    endpoints: tuple[str, ...]
    """`host:port` of each member. The client uses one until it fails."""
    user: str = ""
    password: str = field(default="", repr=False)
    prefix: str = "coterie"
    """All keys begin with it and a slash. Programs that share data have the same prefix."""
    tls: bool = False
    ca_file: str = ""
    """The certificates to verify the members with; those of the machine when empty."""
    cert_file: str = ""
    """The client's certificate, with `key_file`, for members that ask for one."""
    key_file: str = ""
    operation_timeout_s: float = 10.0
    """How long a call is tried, on one member after another, before it fails."""
    attempt_timeout_s: float = 2.5
    """How long a read waits for one member before it is sent to another."""
    max_in_flight: int = 1024
    """How many calls are sent at a time; others wait."""
    max_waiting: int = 65_536
    """How many calls may wait for their answers; more are refused."""
    url: str = field(default="", repr=False, compare=False)
    """What `from_url` was given."""

    def __post_init__(self) -> None:
        if not self.endpoints or not all(_ADDRESS.fullmatch(address) for address in self.endpoints):
            raise InvalidConfiguration(
                f"{','.join(self.endpoints)!r} is not a list of etcd members",
                hint="write host:2379,host:2379",
            )
        if not self.prefix or self.prefix.startswith("/") or "\0" in self.prefix:
            raise InvalidConfiguration(
                f"the prefix must be a text that begins without a slash, not {self.prefix!r}"
            )
        validate_certificates(
            tls=self.tls, ca_file=self.ca_file, cert_file=self.cert_file, key_file=self.key_file
        )
        if not 0 < self.operation_timeout_s <= 3600:
            raise InvalidConfiguration(
                f"timeout_s must be above 0 and at most 3600, not {self.operation_timeout_s}"
            )

    @classmethod
    def from_url(cls, url: str) -> EtcdConfig:
        """Return the configuration for `etcd://user:password@host1:2379,host2:2379?prefix=shop`.

        The scheme `etcds` is for TLS, which the options `ca_file` and `cert_file` with `key_file` imply.
        """
        parts = split_url(url)
        login, _, hosts = parts.netloc.rpartition("@")
        wrong_scheme = parts.scheme not in {"etcd", "etcds"}
        if wrong_scheme or not hosts or parts.path not in {"", "/"} or parts.fragment:
            raise InvalidConfiguration(
                f"{mask_url(url)!r} names no etcd members",
                hint="write etcd://user:password@host1:2379,host2:2379?prefix=shop",
            )
        options = options_of(parts, _OPTIONS)
        user, _, password = login.partition(":")
        try:
            timeout_s = float(options.get("timeout_s", 10.0))
        except ValueError as error:
            raise InvalidConfiguration(f"timeout_s is a number of seconds: {error}") from None
        return cls(
            url=url,
            endpoints=tuple(host if _has_port(host) else f"{host}:2379" for host in hosts.split(",")),
            user=unquote(user),
            password=unquote(password),
            prefix=options.get("prefix", "coterie"),
            tls=parts.scheme == "etcds" or bool({"ca_file", "cert_file", "key_file"} & options.keys()),
            ca_file=options.get("ca_file", ""),
            cert_file=options.get("cert_file", ""),
            key_file=options.get("key_file", ""),
            operation_timeout_s=timeout_s,
        )

    @property
    def server_name(self) -> str:
        """What messages call the cluster: the addresses of its members, without credentials."""
        return f"etcd at {','.join(self.endpoints)}"


def _has_port(host: str) -> bool:
    return re.search(r":\d+$", host) is not None
