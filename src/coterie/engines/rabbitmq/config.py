"""The URLs of RabbitMQ: `rabbitmq:` for the log, and `amqp:` for a queue of another program."""

from __future__ import annotations

import re
import ssl
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple
from urllib.parse import unquote, urlsplit

from ...errors import InvalidConfiguration
from ..common.urls import options_of, split_url, tls_context, validate_certificates

__all__ = ["Address", "RabbitConfig"]

_PORTS = {"rabbitmq": 5552, "rabbitmqs": 5551, "amqp": 5672, "amqps": 5671}
_FILES = ("ca_file", "cert_file", "key_file")
_PREFIX = re.compile(r"(?!amq$)[A-Za-z0-9_-]{1,32}")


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
    """Empty in the URL of the log."""
    options: Mapping[str, str]
    answer_timeout_s: float = 10.0
    """How long a broker may stay silent before the client looks for another one."""
    operation_timeout_s: float = 30.0
    """How long an operation may take with all its attempts."""
    max_waiting: int = 65_536
    """How many appends may wait for a partition; more are refused."""
    url: str = field(default="", repr=False, compare=False)
    """What `from_url` was given."""

    @property
    def server_name(self) -> str:
        """What messages call the brokers: their addresses, without credentials."""
        return f"RabbitMQ at {','.join(map(str, self.servers))}"

    @property
    def prefix(self) -> str:
        """The start of the names of all streams. Programs that share data have the same prefix."""
        return self.options.get("prefix", "coterie")

    @classmethod
    def from_url(cls, url: str) -> RabbitConfig:
        """Parse `rabbitmq://user:password@host:5552,host:5552/virtual-host?prefix=shop`."""
        config = cls._parse(url, "rabbitmq", {"prefix"}, "the log is at rabbitmq://host:5552[/virtual-host]")
        if not _PREFIX.fullmatch(config.prefix):
            raise InvalidConfiguration(
                f"the prefix {config.prefix!r} cannot be used",
                hint="use up to 32 letters, digits and dashes; RabbitMQ reserves 'amq'",
            )
        return config

    @classmethod
    def of_queue(cls, url: str) -> RabbitConfig:
        """Parse `amqp://user:password@host:5672/virtual-host/queue?exchange=NAME&key_header=NAME`."""
        hint = "a queue is at amqp://host:5672[/virtual-host]/queue; write a / in a name as %2F"
        return cls._parse(url, "amqp", {"exchange", "routing_key", "key_header"}, hint)

    @classmethod
    def _parse(cls, url: str, scheme: str, known: Collection[str], hint: str) -> RabbitConfig:
        parts = split_url(url)
        if parts.scheme.removesuffix("s") != scheme:
            raise InvalidConfiguration(
                f"a URL that starts with {parts.scheme}: cannot be used here", hint=hint
            )
        path = [unquote(name) for name in parts.path.split("/") if name]
        if scheme == "amqp" and not path:
            raise InvalidConfiguration("the URL names no queue", hint=hint)
        queue = path.pop() if scheme == "amqp" else ""
        if len(path) > 1 or parts.fragment:
            raise InvalidConfiguration("the URL has too many parts", hint=hint)
        options = options_of(parts, {*known, *_FILES})
        files = {name: options.get(name, "") for name in _FILES}
        tls = parts.scheme != scheme
        validate_certificates(tls=tls, **files)
        login, _, hosts = parts.netloc.rpartition("@")
        user, _, password = (login or "guest:guest").partition(":")
        return cls(
            url=url,
            servers=tuple(_address(host, _PORTS[parts.scheme], hint) for host in hosts.split(",")),
            user=unquote(user),
            password=unquote(password),
            tls=tls_context(**files) if tls else None,
            virtual_host=path[0] if path else "/",
            queue=queue,
            options=options,
        )


def _address(text: str, port: int, hint: str) -> Address:
    try:
        parts = urlsplit(f"//{text}")
        if parts.hostname:
            return Address(parts.hostname, parts.port or port)
    except ValueError:
        pass
    raise InvalidConfiguration("a broker's address in the URL is missing or invalid", hint=hint)
