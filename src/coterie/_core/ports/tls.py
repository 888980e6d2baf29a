"""The `Credentials` port: the certificate that a Wire presents, and the peers that it accepts."""

import ssl
from collections.abc import Callable
from typing import Protocol

import msgspec


class Certificate(msgspec.Struct, frozen=True, gc=False):
    """The relevant fields of an X.509 certificate. Times are seconds since 1970."""

    identity: str
    """The subject's URI, such as a SPIFFE ID; otherwise its first DNS name, or its common name."""
    issuer: str
    """The issuer's common name."""
    not_before: float
    not_after: float
    sha256: bytes


class Contexts(msgspec.Struct, frozen=True, eq=False):
    """The SSL contexts for mutual TLS with one certificate and its trusted roots. Rotation replaces them."""

    server: ssl.SSLContext
    client: ssl.SSLContext
    certificate: Certificate
    roots: dict[str, Certificate]
    """The trusted roots, by the fingerprints of their keys."""
    resuming: ssl.SSLContext | None = None
    """Like `client`, with a cheaper key exchange for resumed sessions. None if there is nothing to gain."""


class Credentials(Protocol):
    """The TLS identity of this end of a connection, and the checks that it applies to peers.

    OpenSSL verifies a peer's chain only once, during a full handshake. The checks here can run at any time.
    """

    identity: str
    """The name in this end's certificate. Rotation does not change it."""
    from_key: bool
    """Whether the certificate is derived from the cluster key."""
    watchers: dict[Callable[[], None], None]
    """Callbacks that are called after each certificate rotation."""

    def contexts(self) -> Contexts:
        """Return the contexts for a new connection. Raises `InvalidConfiguration` if there are none."""
        ...

    def parse(self, der: bytes) -> Certificate:
        """Parse a verified certificate. Raises `PermissionDenied` if it cannot be read."""
        ...

    def check(self, certificate: Certificate, address: str = "") -> None:
        """Raise `PermissionDenied` unless the certificate is valid now and its holder is accepted.

        With `address`, the holder must also be the node that is registered there.
        """
        ...
