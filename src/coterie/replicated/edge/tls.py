"""How an edge verifies the centre, and shows its own certificate."""

from __future__ import annotations

import ssl

from coterie.errors import InvalidConfiguration
from coterie._core.kernel import NodeConfig
from coterie._core.ports.tls import strict

__all__ = ["tls_context"]


def tls_context(config: NodeConfig) -> ssl.SSLContext:
    """Return a context that verifies the centre. Raises `InvalidConfiguration` if a file is unusable."""
    try:
        context = strict(ssl.create_default_context(cafile=config.edge_ca or None))
        if config.edge_certificate:
            context.load_cert_chain(config.edge_certificate, password="")
    except OSError as error:
        raise InvalidConfiguration(
            f"edge_ca or edge_certificate cannot be loaded: {error}",
            hint="they must be PEM files, and edge_certificate must also hold its key, without a password",
        ) from error
    return context
