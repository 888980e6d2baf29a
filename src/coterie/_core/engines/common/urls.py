"""What the URLs of servers have in common: options, credentials and certificates."""

from __future__ import annotations

import re
import ssl
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any
from urllib.parse import SplitResult, parse_qsl, unquote, urlsplit

from ...errors import InvalidConfiguration
from ...ports.ranges import Form, check_fields, check_known, fields_of
from ...ports.tls import strict

__all__ = [
    "CERTIFICATES",
    "ClientConfig",
    "Prefix",
    "as_fields",
    "login_of",
    "options_of",
    "servers_of",
    "split_url",
]

CERTIFICATES = ("ca_file", "cert_file", "key_file")
"""The options of a URL that name files for TLS."""

Prefix = Annotated[str, Form(r"[A-Za-z0-9-]{1,32}", "up to 32 letters, digits and dashes")]

_SERVER = re.compile(r"(?:\[[0-9a-fA-F:.]+\]|[^\[\]:,/@\s]+)(:[1-9][0-9]{0,4})?")


@dataclass(frozen=True, kw_only=True)
class ClientConfig:
    """The login and the certificates of an engine's client. Validated on construction."""

    user: str = ""
    password: str = field(default="", repr=False)
    tls: bool = False
    ca_file: str = ""
    """The certificates to verify the servers with; those of the machine when empty."""
    cert_file: str = ""
    """The client's certificate, with `key_file`, for servers that ask for one."""
    key_file: str = ""

    def __post_init__(self) -> None:
        check_fields(self)
        if bool(self.cert_file) != bool(self.key_file):
            raise InvalidConfiguration("cert_file and key_file belong together: give both or neither")
        if not self.tls and (self.ca_file or self.cert_file):
            raise InvalidConfiguration(
                "the URL names certificates but is without TLS", hint="add an s to its scheme"
            )

    def tls_context(self) -> ssl.SSLContext | None:
        """Return what the client verifies the servers with; None without TLS."""
        if not self.tls:
            return None
        try:
            context = strict(ssl.create_default_context(cafile=self.ca_file or None))
            if self.cert_file:
                context.load_cert_chain(self.cert_file, self.key_file)
        except (OSError, ssl.SSLError) as error:
            raise InvalidConfiguration(f"the certificates cannot be read: {error}") from error
        return context


def split_url(url: str) -> SplitResult:
    """Return the parts of an engine's URL.

    Raises `InvalidConfiguration` if the login has characters that end it too early. The error quotes nothing:
    any part could belong to the password.
    """
    try:
        parts = _split(url)
        ports = [int(port) for port in re.findall(r":(\d+)(?=,|$)", parts.netloc)]
    except ValueError:
        raise _unreadable() from None
    # In `user:pass?x=word@host`, the start of the password stands where a port should be.
    cut = "@" in parts.query and re.search(r":(?!\d+(,|$))[^:\]]*$", parts.netloc.rpartition("@")[2])
    if cut or "@" in parts.path + parts.fragment + parts.query.partition("=")[0]:
        raise _unreadable()
    if any(port > 65535 for port in ports):
        raise InvalidConfiguration("the URL has a port beyond 65535")
    return parts


def _split(url: str) -> SplitResult:
    """Do as `urlsplit`, which in newer releases of Python refuses an IPv6 address in a list of servers."""
    if (found := re.match(r"[^:/?#]*://(?:[^/?#]*@)?([^@/?#]*,[^@/?#]*)(?=[/?#]|$)", url)) is None:
        return urlsplit(url)
    parts = urlsplit(url[: found.start(1)] + url[found.end(1) :])
    return parts._replace(netloc=parts.netloc + found[1])


def _unreadable() -> InvalidConfiguration:
    return InvalidConfiguration(
        "the URL cannot be read: some character of its login or address is out of place",
        hint="in a user's name and password, write / as %2F, ? as %3F, # as %23, [ as %5B and @ as %40",
    )


def servers_of(parts: SplitResult, port: int) -> tuple[str, ...]:
    """Return `host:port` of each server that a URL lists, where `port` is the default."""
    servers = []
    for server in parts.netloc.rpartition("@")[2].split(","):
        if not (found := _SERVER.fullmatch(server)) or not _is_name(server.removesuffix(found[1] or "")):
            problem = (
                "a part of the URL is not the address of a server" if server else "the URL names no server"
            )
            raise InvalidConfiguration(problem, hint=f"write {parts.scheme}://host:{port},host:{port}")
        servers.append(server if found[1] else f"{server}:{port}")
    return tuple(servers)


def _is_name(host: str) -> bool:
    try:
        return bool(host.encode("idna"))
    except UnicodeError:
        return False


def login_of(parts: SplitResult) -> dict[str, Any]:
    """Return the `user` and the `password` of a URL."""
    return {"user": unquote(parts.username or ""), "password": unquote(parts.password or "")}


def options_of(parts: SplitResult, known: Collection[str]) -> dict[str, str]:
    """Return the options in a URL's query. Raises `InvalidConfiguration` for one that is not `known`."""
    options = dict(parse_qsl(parts.query, keep_blank_values=True))
    for name in options:
        check_known(name, sorted(known), f"the URL has an unknown option: {name}")
    return options


def as_fields(config: type, options: Mapping[str, str]) -> dict[str, Any]:
    """Return the options of a URL as checked arguments of the class `config`."""
    arguments = {}
    for option, text in options.items():
        name = "operation_timeout_s" if option == "timeout_s" else option
        declared = fields_of(config)[name]
        arguments[name] = declared.parse(option, text)
        declared.check(option, arguments[name])
    return arguments
