"""The `Credentials` port: the certificate that a wire presents, and the peers that it accepts."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from typing import Protocol

import msgspec

__all__ = ["Certificate", "Contexts", "Credentials", "strict_tls"]


def strict_tls(context: ssl.SSLContext) -> ssl.SSLContext:
    """Return `context`, which now refuses certificates that break RFC 5280, as is usual from Python 3.13."""
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    return context


class Certificate(msgspec.Struct, frozen=True, gc=False):
    """What an X.509 certificate says. Times are seconds since 1970."""

    identity: str
    """The subject's URI, such as a SPIFFE ID; otherwise its first DNS name, or its common name."""
    issuer: str
    """The issuer's common name."""
    not_before: float
    not_after: float
    sha256: bytes


class Contexts(msgspec.Struct, frozen=True, eq=False):
    """One certificate and its trusted roots, ready for mutual TLS. Each rotation makes a new object."""

    server: ssl.SSLContext
    client: ssl.SSLContext
    certificate: Certificate
    roots: dict[str, Certificate]
    """The trusted roots, by the fingerprints of their keys."""
    resuming: ssl.SSLContext | None = None
    """Like `client`, with a cheaper key exchange for resumed sessions. None if there is nothing to gain."""


class Credentials(Protocol):
    """OpenSSL verifies a peer's chain once, in a full handshake. These checks can run at any time."""

    identity: str
    """The name in this end's certificate. Rotation does not change it."""
    from_key: bool
    """Whether the certificate is derived from the cluster key."""
    watchers: dict[Callable[[], None], None]
    """Called after a rotation."""

    def contexts(self) -> Contexts:
        """Return the contexts for a new connection. Raises `InvalidConfiguration` if there are none."""
        ...

    def parse(self, der: bytes) -> Certificate:
        """Return what a verified certificate says. Raises `PermissionDenied` if it cannot be read."""
        ...

    def check(self, certificate: Certificate, address: str = "") -> None:
        """Raise `PermissionDenied` unless the certificate is valid now and its holder is accepted.

        With `address`, the holder must also be the node that is registered there.
        """
        ...
