"""The wire's configuration and its addresses."""

import ipaddress
from dataclasses import dataclass, field
from typing import Annotated

import msgspec

from coterie._core.errors import InvalidConfiguration
from coterie._core.ports.addresses import join_address, split_address
from coterie._core.ports.tls import Credentials
from coterie._core.ranges import Count, Range, Timeout, check_fields


@dataclass(frozen=True, kw_only=True, slots=True)
class WireConfig:
    """The wire's limits, timeouts and credentials. Validated on construction."""

    connect_timeout_s: Timeout = 3.0
    """The timeout for connecting, including the handshake."""
    max_body_bytes: Annotated[int, Range(1024, 1 << 30)] = 16 * 1024 * 1024
    """The maximum size of a call's arguments, of a result, and of a stream item."""
    max_in_flight: Annotated[int, Range(1, 1 << 20)] = 4096
    """The maximum number of calls in flight on one connection. Further calls are rejected."""
    credit_items: Annotated[int, Range(1, 1 << 16)] = 64
    """The flow control window of a stream: how many items may be sent before the reader consumes any."""
    max_unread_bytes: Count = 256 * 1024 * 1024
    """The most bytes buffered for a caller. Further replies are dropped, and the caller gets an error."""
    cluster_key: str = field(default="", repr=False)
    """A secret that all nodes share, with one key per line. Without TLS, peers prove that they know one."""
    credentials: Credentials | None = None
    """The credentials for mutual TLS. All connections use it, except local ones if `cluster_key` is set."""
    mesh: bool = False
    """Whether a service mesh encrypts and authenticates traffic, so that the key suffices between hosts."""
    max_connections: Annotated[int, Range(1, 1 << 20)] = 16_384
    """The maximum number of connections to a listener. More are rejected. Each peer may open a few."""
    max_handshakes: Annotated[int, Range(1, 1 << 20)] = 128
    """The maximum number of concurrent handshakes from one host."""
    hello_timeout_s: Timeout = 3.0
    keepalive_s: Timeout = 5.0
    """A peer that is silent for this long is pinged, and dropped if it stays silent for as long again."""
    stall_s: Timeout = 20.0
    """A peer that does not read its data is dropped after this long."""
    longest_backoff_s: Timeout = 1.0
    """The longest backoff before a failed connection attempt is retried."""
    write_buffer_bytes: Annotated[int, Range(1, "max_unread_bytes")] = 1024 * 1024
    """The write buffer's high-water mark. Above it, senders wait and a listener stops reading the peer."""

    def __post_init__(self) -> None:
        check_fields(self)
        if self.cluster_key and len(self.cluster_key) < 16:
            raise InvalidConfiguration("cluster_key must have at least 16 characters")

    @property
    def max_frame_bytes(self) -> int:
        """The maximum size of a frame: the largest body, plus room for the fields that precede it."""
        return self.max_body_bytes + 65_536

    def keys(self) -> tuple[str, ...]:
        """Return the cluster keys that a handshake accepts."""
        return tuple(self.cluster_key.splitlines())

    def needs_tls(self, *, local: bool) -> bool:
        """Return whether a connection must use TLS. A `local` one is on loopback or a Unix socket."""
        return self.credentials is not None and not (local and self.cluster_key)


class Address(msgspec.Struct, frozen=True):
    """An address of the form `host:port` or `unix:/path`."""

    host: str
    port: int
    path: str = ""

    @classmethod
    def parse(cls, text: str) -> Address:
        """Parse `text` as an address. Raises `InvalidConfiguration` if it is malformed."""
        if text.startswith("unix:"):
            path = text.removeprefix("unix:")
            if not path or len(path.encode()) > 100:
                raise InvalidConfiguration(
                    f"the path of a Unix socket must have 1 to 100 bytes, got {len(path.encode())}: {path!r}"
                )
            return cls("", 0, path)
        try:
            return cls(*split_address(text))
        except ValueError:
            raise InvalidConfiguration(f"an address must be HOST:PORT or unix:/path, got {text!r}") from None

    def __str__(self) -> str:
        if self.path:
            return f"unix:{self.path}"
        return join_address(self.host, self.port)

    @property
    def loopback(self) -> bool:
        """Whether the address is reachable only from this machine."""
        if self.path or self.host == "localhost":
            return True
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return False
