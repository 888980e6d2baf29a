"""The gateway's certificates, as grpcio takes and tells them."""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from pathlib import Path

import grpc
from cryptography import x509

from ..config import GatewayConfig

__all__ = ["peer_of", "server_credentials"]

_NAMES = {x509.UniformResourceIdentifier: "URI", x509.DNSName: "DNS", x509.RFC822Name: "email"}


def server_credentials(config: GatewayConfig) -> grpc.ServerCredentials:
    """Return credentials that follow their files. grpcio keeps the previous ones while those are unusable.

    With `client_ca` every client needs a certificate, since grpcio cannot ask for one without demanding it.
    """
    names = (config.private_key or config.certificate, config.certificate, config.client_ca)
    loaded: list[bytes] = []

    def changed() -> grpc.ServerCertificateConfiguration | None:
        with suppress(OSError):
            if (files := [Path(name).read_bytes() if name else b"" for name in names]) != loaded:
                key, chain, roots = loaded[:] = files
                return grpc.ssl_server_certificate_configuration([(key, chain)], roots or None)
        return None

    return grpc.dynamic_ssl_server_credentials(changed(), changed, bool(config.client_ca))


def peer_of(context: grpc.aio.ServicerContext[bytes, bytes]) -> dict[str, object] | None:
    """Return the verified certificate of a caller, as `ssl.SSLSocket.getpeercert` would."""
    found = context.auth_context().get("x509_pem_cert")
    return _parsed(found[0]) if found else None


@lru_cache(maxsize=256)
def _parsed(pem: bytes) -> dict[str, object]:
    certificate = x509.load_pem_x509_certificate(pem)
    names = []
    with suppress(x509.ExtensionNotFound):
        given = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        names = [(_NAMES[type(each)], each.value) for each in given if type(each) in _NAMES]
    ends = certificate.not_valid_after_utc.ctime().partition(" ")[2]  # Unlike `strftime`, always in English.
    return {"notAfter": f"{ends} GMT", "subjectAltName": names}
