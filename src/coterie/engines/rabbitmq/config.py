"""The URL of a queue on RabbitMQ."""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple
from urllib.parse import unquote, urlsplit

from ...errors import InvalidConfiguration
from ..common.urls import options_of, split_url, tls_context, validate_certificates

__all__ = ["Address", "RabbitConfig"]

_PORTS = {"amqp": 5672, "amqps": 5671}
_FORM = "a queue is at amqp://host:5672[/virtual-host]/queue; write a / in a name as %2F"
_FILES = ("ca_file", "cert_file", "key_file")


class Address(NamedTuple):
    """Where a broker listens."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@dataclass(frozen=True, kw_only=True, slots=True)
class RabbitConfig:
    """The brokers' addresses, the login, and the client's limits."""

    servers: tuple[Address, ...]
    user: str
    password: str = field(repr=False)
    tls: ssl.SSLContext | None
    virtual_host: str
    queue: str
    options: Mapping[str, str]
    answer_timeout_s: float = 10.0
    """How long a broker may stay silent before the client looks for another one."""

    @property
    def server_name(self) -> str:
        """What messages call the brokers: their addresses, without credentials."""
        return f"RabbitMQ at {','.join(map(str, self.servers))}"

    @classmethod
    def from_url(cls, url: str) -> RabbitConfig:
        """Parse `amqp://user:password@host:5672/virtual-host/queue?exchange=NAME&key_header=NAME`."""
        parts = split_url(url)
        if parts.scheme not in _PORTS:
            raise InvalidConfiguration(
                f"a URL that starts with {parts.scheme}: cannot be used here", hint=_FORM
            )
        path = [unquote(name) for name in parts.path.split("/") if name]
        if not path:
            raise InvalidConfiguration("the URL names no queue", hint=_FORM)
        queue = path.pop()
        if len(path) > 1 or parts.fragment:
            raise InvalidConfiguration("the URL has too many parts", hint=_FORM)
        options = options_of(parts, {"exchange", "routing_key", "key_header", *_FILES})
        files = {name: options.get(name, "") for name in _FILES}
        tls = parts.scheme == "amqps"
        validate_certificates(tls=tls, **files)
        login, _, hosts = parts.netloc.rpartition("@")
        user, _, password = (login or "guest:guest").partition(":")
        return cls(
            servers=tuple(_address(host, _PORTS[parts.scheme]) for host in hosts.split(",")),
            user=unquote(user),
            password=unquote(password),
            tls=tls_context(**files) if tls else None,
            virtual_host=path[0] if path else "/",
            queue=queue,
            options=options,
        )


def _address(text: str, port: int) -> Address:
    try:
        parts = urlsplit(f"//{text}")
        if parts.hostname:
            return Address(parts.hostname, parts.port or port)
    except ValueError:
        pass
    raise InvalidConfiguration("a broker's address in the URL is missing or invalid", hint=_FORM)
