"""The wire's configuration and its addresses."""

from __future__ import annotations

import ipaddress
from dataclasses import dataclass, field
from typing import Annotated

import msgspec

from ...errors import InvalidConfiguration
from ...ports.ranges import Count, Range, Timeout, check_fields
from ...ports.tls import Credentials

__all__ = ["Address", "WireConfig"]


@dataclass(frozen=True, kw_only=True, slots=True)
class WireConfig:
    """Every bound that the wire keeps. Validated on construction."""

    connect_timeout_s: Timeout = 3.0
    """How long it may take to connect, and until the other end has answered."""
    max_body_bytes: Annotated[int, Range(1024, 1 << 30)] = 16 * 1024 * 1024
    """The limit of the arguments of a call, of a result, and of an item."""
    max_in_flight: Annotated[int, Range(1, 1 << 20)] = 4096
    """How many calls one connection may have under way; more are refused."""
    credit_items: Annotated[int, Range(1, 1 << 16)] = 64
    """How many items of a stream may be under way before the reader must have taken some."""
    max_unread_bytes: Count = 256 * 1024 * 1024
    """How much may wait for a caller to read it. A reply beyond that is dropped, and the caller told so."""
    cluster_key: str = field(default="", repr=False)
    """A secret that all nodes share. Without TLS, peers prove that they know one of its lines."""
    credentials: Credentials | None = None
    """For mutual TLS. It is used on all connections, except on local ones if there is a `cluster_key`."""
    mesh: bool = False
    """Whether proxies encrypt and authenticate the traffic, so that the key alone suffices between hosts."""
    max_connections: Annotated[int, Range(1, 1 << 20)] = 16_384
    """How many connections a listener has at most; more are refused. Each other node may have a few."""
    max_handshakes: Annotated[int, Range(1, 1 << 20)] = 128
    """How many connections from one host may be in their handshake at once."""
    hello_timeout_s: Timeout = 3.0
    keepalive_s: Timeout = 5.0
    """A peer that was silent for so long is pinged, and dropped if it stays silent as long again."""
    stall_s: Timeout = 20.0
    """A peer that does not read what it is sent is dropped after so long."""
    longest_backoff_s: Timeout = 1.0
    """The longest wait before a connection that failed is tried again."""
    write_buffer_bytes: Annotated[int, Range(1, "max_unread_bytes")] = 1024 * 1024
    """How much may wait to be written before the writer waits, and nothing more is read from the peer."""

    def __post_init__(self) -> None:
        check_fields(self)
        if self.cluster_key and len(self.cluster_key) < 16:
            raise InvalidConfiguration("cluster_key must have at least 16 characters")

    @property
    def max_frame_bytes(self) -> int:
        """The limit of a frame: a body, and room for what goes before it."""
        return self.max_body_bytes + 65_536

    def keys(self) -> tuple[str, ...]:
        """Return the cluster keys that a handshake accepts."""
        return tuple(self.cluster_key.splitlines())

    def needs_tls(self, *, local: bool) -> bool:
        """Return whether a connection must use TLS. A `local` one is on loopback or a Unix socket."""
        return self.credentials is not None and not (local and self.cluster_key)


class Address(msgspec.Struct, frozen=True):
    """`host:port` or `unix:/path`."""

    host: str
    port: int
    path: str = ""

    @classmethod
    def parse(cls, text: str) -> Address:
        """Return the address that `text` names; raise `InvalidConfiguration` when it names none."""
        if text.startswith("unix:"):
            path = text.removeprefix("unix:")
            if not path or len(path.encode()) > 100:
                raise InvalidConfiguration(
                    f"the path of a Unix socket must have 1 to 100 bytes, not {len(path.encode())}: {path!r}"
                )
            return cls("", 0, path)
        host, colon, port = text.rpartition(":")
        host = host.removeprefix("[").removesuffix("]")
        if not colon or not host or not port.isascii() or not port.isdigit() or int(port) > 65535:
            raise InvalidConfiguration(f"an address must be HOST:PORT or unix:/path, not {text!r}")
        return cls(host, int(port))

    def __str__(self) -> str:
        if self.path:
            return f"unix:{self.path}"
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def loopback(self) -> bool:
        """Whether only this machine can reach it."""
        if self.path or self.host == "localhost":
            return True
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return False
