"""The TLS context with which an edge verifies the centre and presents its client certificate."""

import ssl

from coterie.errors import InvalidConfiguration

from ..settings import EdgeSettings


def tls_context(settings: EdgeSettings) -> ssl.SSLContext:
    """Return a context that verifies the centre. Raises `InvalidConfiguration` if a file is unusable."""
    try:
        context = ssl.create_default_context(cafile=settings.edge_ca or None)
        if settings.edge_certificate:
            context.load_cert_chain(settings.edge_certificate, password="")
    except OSError as error:
        raise InvalidConfiguration(
            f"edge_ca or edge_certificate cannot be loaded: {error}",
            hint="they must be PEM files, and edge_certificate must also hold its key, without a password",
        ) from error
    return context
