"""The URL of a queue on RabbitMQ."""

from dataclasses import dataclass, field
from urllib.parse import unquote

from coterie._core.engines.common.urls import as_fields, options_of, split_url
from coterie.errors import InvalidConfiguration

from ..urls import CERTIFICATES, ClientConfig, login_of, servers_of

_PORTS = {"amqp": 5672, "amqps": 5671}
_FORM = "a queue is at amqp://host:5672[/virtual-host]/queue; write a / in a name as %2F"


@dataclass(frozen=True, kw_only=True)
class RabbitConfig(ClientConfig):
    """The brokers' addresses, the login, and the client's limits."""

    servers: tuple[str, ...]
    """`host:port` of each broker."""
    user: str = "guest"
    password: str = field(default="guest", repr=False)
    virtual_host: str
    queue: str
    exchange: str = ""
    routing_key: str
    key_header: str = "key"
    answer_timeout_s: float = 10.0
    """How long a broker may stay silent before the client looks for another one."""

    @property
    def server_name(self) -> str:
        """The brokers' addresses, without credentials, for use in error messages."""
        return f"RabbitMQ at {','.join(self.servers)}"

    @classmethod
    def from_url(cls, url: str) -> RabbitConfig:
        """Parse `amqp://user:password@host:5672/virtual-host/queue?exchange=NAME&key_header=NAME`.

        With an exchange, a URL whose path is empty or ends with a slash names no queue, and can only send.
        """
        parts = split_url(url)
        if parts.scheme not in _PORTS:
            raise InvalidConfiguration(f"a RabbitMQ URL cannot have the scheme {parts.scheme!r}", hint=_FORM)
        path = [unquote(name) for name in parts.path.split("/") if name]
        options = options_of(parts, ("exchange", "routing_key", "key_header", *CERTIFICATES))
        if options.get("exchange") and (not path or parts.path.endswith("/")):
            queue = ""
        elif path:
            queue = path.pop()
        else:
            raise InvalidConfiguration("the URL must name a queue or an ?exchange=", hint=_FORM)
        if len(path) > 1 or parts.fragment:
            raise InvalidConfiguration("the URL's path has too many segments", hint=_FORM)
        login = login_of(parts) if parts.username or parts.password else {}
        return cls(
            servers=servers_of(parts, _PORTS[parts.scheme]),
            tls=parts.scheme == "amqps",
            virtual_host=path[0] if path else "/",
            queue=queue,
            **login,
            **as_fields(cls, {"routing_key": queue} | options),
        )
