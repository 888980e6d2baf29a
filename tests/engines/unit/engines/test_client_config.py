"""The certificates in the URL of an engine."""

import pytest

from coterie.engines.urls import ClientConfig
from coterie.errors import InvalidConfiguration


def test_certificates_that_cannot_be_used_are_refused() -> None:
    ClientConfig(tls=True, ca_file="ca", cert_file="cert", key_file="key")
    with pytest.raises(InvalidConfiguration, match="set together"):
        ClientConfig(tls=True, cert_file="cert")
    with pytest.raises(InvalidConfiguration, match="does not use TLS"):
        ClientConfig(ca_file="ca")
    with pytest.raises(InvalidConfiguration, match="cannot be read"):
        ClientConfig(tls=True, ca_file="/nowhere/ca.pem").tls_context()
