"""Parses the parts that most engine URLs share: a list of servers, a login and certificates."""

import ssl
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Annotated, Any
from urllib.parse import SplitResult, unquote

from coterie._core.ports.addresses import join_address, split_address
from coterie._core.ranges import StringPattern, check_fields
from coterie.errors import InvalidConfiguration

__all__ = ["CERTIFICATES", "ClientConfig", "Prefix", "login_of", "servers_of"]

CERTIFICATES = ("ca_file", "cert_file", "key_file")
"""The options of a URL that name files for TLS."""


Prefix = Annotated[str, StringPattern(r"[A-Za-z0-9-]{1,32}", "up to 32 letters, digits and dashes")]


@dataclass(frozen=True, kw_only=True)
class ClientConfig:
    """The login and the certificates of an engine's client. Validated on construction."""

    user: str = ""
    password: str = field(default="", repr=False)
    tls: bool = False
    ca_file: str = ""
    """The CA certificates that verify the servers. If empty, the system's trust store is used."""
    cert_file: str = ""
    """The client's certificate, with `key_file`, for servers that ask for one."""
    key_file: str = ""

    def __post_init__(self) -> None:
        check_fields(self)
        if bool(self.cert_file) != bool(self.key_file):
            raise InvalidConfiguration("cert_file and key_file must be set together")
        if not self.tls and (self.ca_file or self.cert_file):
            raise InvalidConfiguration(
                "the URL names certificates, but its scheme does not use TLS", hint="add an s to its scheme"
            )

    def tls_context(self) -> ssl.SSLContext | None:
        """Return the SSL context for connections to the servers, or None if TLS is off."""
        if not self.tls:
            return None
        try:
            context = ssl.create_default_context(cafile=self.ca_file or None)
            if self.cert_file:
                context.load_cert_chain(self.cert_file, self.key_file)
        except (OSError, ssl.SSLError) as error:
            raise InvalidConfiguration(f"the certificates cannot be read: {error}") from error
        return context


def servers_of(parts: SplitResult, port: int) -> tuple[str, ...]:
    """Return `host:port` of each server that a URL lists, where `port` is the default."""
    servers = parts.netloc.rpartition("@")[2].split(",")
    return tuple(_checked_server(server, parts.scheme, port) for server in servers)


def _checked_server(server: str, scheme: str, default_port: int) -> str:
    with suppress(ValueError):
        host, port = split_address(server, default_port=default_port)
        if port:  # No server listens on port 0.
            return join_address(host, port)
    problem = "the URL contains an invalid server address" if server else "the URL must name a server"
    raise InvalidConfiguration(problem, hint=f"write {scheme}://host:{default_port},host:{default_port}")


def login_of(parts: SplitResult) -> dict[str, Any]:
    """Return the `user` and the `password` of a URL."""
    return {"user": unquote(parts.username or ""), "password": unquote(parts.password or "")}
