"""What the URLs of servers have in common: options, credentials and certificates."""

from __future__ import annotations

import re
import ssl
from collections.abc import Collection
from typing import Protocol, Self, TypeVar
from urllib.parse import SplitResult, parse_qsl, urlsplit

from ...errors import InvalidConfiguration
from ...ports.engine import RotatingUrl

__all__ = [
    "latest_url",
    "options_of",
    "split_url",
    "tls_context",
    "validate_certificates",
    "with_latest_login",
]


class _Config(Protocol):
    @property
    def url(self) -> str: ...

    @classmethod
    def from_url(cls, url: str) -> Self: ...


C = TypeVar("C", bound=_Config)


def latest_url(url: str) -> str:
    """Return `url` with its latest login."""
    return url.versions()[0] if isinstance(url, RotatingUrl) else url


def with_latest_login(config: C) -> C:
    """Return the configuration to log in with now: the password may have been rotated."""
    return config if (url := latest_url(config.url)) == config.url else config.from_url(url)


def split_url(url: str) -> SplitResult:
    """Return the parts of an engine's URL.

    Raises `InvalidConfiguration` if the login has characters that end it too early. The error quotes nothing:
    any part could be one of the password.
    """
    try:
        parts = urlsplit(url)
        ports = [int(port) for port in re.findall(r":(\d+)(?=,|$)", parts.netloc)]
    except ValueError:
        raise _unreadable() from None
    if "@" in parts.path + parts.fragment + parts.query.partition("=")[0]:
        raise _unreadable()
    if any(port > 65535 for port in ports):
        raise InvalidConfiguration("the URL has a port beyond 65535")
    return parts


def _unreadable() -> InvalidConfiguration:
    return InvalidConfiguration(
        "the URL cannot be read: some character of its login or address is out of place",
        hint="in a user's name and password, write / as %2F, ? as %3F, # as %23, [ as %5B and @ as %40",
    )


def options_of(parts: SplitResult, known: Collection[str]) -> dict[str, str]:
    """Return the options in a URL's query. Raises `InvalidConfiguration` for one that is not `known`."""
    options = dict(parse_qsl(parts.query, keep_blank_values=True))
    if unknown := sorted(options.keys() - set(known)):
        raise InvalidConfiguration(
            f"the URL has an unknown option: {', '.join(unknown)}",
            hint=f"there are: {', '.join(sorted(known))}",
        )
    return options


def validate_certificates(*, tls: bool, ca_file: str, cert_file: str, key_file: str) -> None:
    """Raise `InvalidConfiguration` for files that a connection cannot use."""
    if bool(cert_file) != bool(key_file):
        raise InvalidConfiguration("cert_file and key_file belong together: give both or neither")
    if not tls and (ca_file or cert_file):
        raise InvalidConfiguration(
            "the URL names certificates but is without TLS", hint="add an s to its scheme"
        )


def tls_context(ca_file: str, cert_file: str, key_file: str) -> ssl.SSLContext:
    """Return a client's context; the machine's authorities verify the server if `ca_file` is empty."""
    try:
        context = ssl.create_default_context(cafile=ca_file or None)
        if cert_file:
            context.load_cert_chain(cert_file, key_file)
    except (OSError, ssl.SSLError) as error:
        raise InvalidConfiguration(f"the certificates cannot be read: {error}") from error
    return context
