"""The settings of the Kafka engine, parsed from its URL."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, Literal
from urllib.parse import parse_qs

from coterie._core.engines.common.urls import as_fields, options_of, split_url
from coterie._core.ranges import Range
from coterie.errors import InvalidConfiguration

from ..urls import CERTIFICATES, ClientConfig, Prefix, login_of, servers_of
from .settings import check_settings

Options = dict[str, object]
"""Settings of librdkafka."""


@dataclass(frozen=True, kw_only=True)
class KafkaConfig(ClientConfig):
    """The brokers' addresses, the login, and the client's limits. Validated on construction."""

    servers: tuple[str, ...]
    """`host:port` of the bootstrap brokers, from which the client discovers the others."""
    mechanism: Literal["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"] = "PLAIN"
    """The SASL mechanism for the login."""
    prefix: Prefix = "coterie"
    """The prefix of all topic names in Kafka. Programs that share data use the same prefix."""
    replicas: Annotated[int, Range(1, 9, or_zero=True)] = 0
    """How many brokers keep each new topic; 0 means 3, or 1 if the cluster is a single broker."""
    sync: bool = True
    """Whether brokers sync the records of new topics to the disk before they acknowledge them."""
    external: bool = False
    """Whether the topics belong to other programs. Then their names have no prefix."""
    settings: tuple[tuple[str, object], ...] = field(default=(), repr=False)
    """The application's own settings for librdkafka, which take precedence over Coterie's defaults."""
    operation_timeout_s: float = 15.0
    """How long an operation waits for its result before it fails. A failover takes up to 10 s."""
    max_waiting: int = 65_536
    """How many operations may wait to be sent; more are refused."""

    def __post_init__(self) -> None:
        super().__post_init__()
        check_settings(dict(self.settings))
        security = str(self.options()["security.protocol"])
        if self.tls and not security.upper().endswith("SSL"):
            raise InvalidConfiguration(f"kafkas:// requires TLS, but 'security.protocol' is {security!r}")
        if self.user and not self.password:
            raise InvalidConfiguration(
                "the Kafka URL has a user but no password", hint="write kafka://user:password@host:9092"
            )

    @property
    def server_name(self) -> str:
        """The brokers' addresses, without credentials, for use in error messages."""
        return ",".join(self.servers)

    @classmethod
    def from_url(
        cls, url: str, *, external: bool = False, settings: Mapping[str, object] | None = None
    ) -> KafkaConfig:
        """Return the configuration that `url` stands for.

        `kafka://user:password@host:9092,host:9092?prefix=shop`; `kafkas` with TLS, and the options
        `mechanism`, `ca_file`, `cert_file` and `key_file`. The engine also takes `replicas` and `sync`.
        An option with a dot in its name is a setting of librdkafka, like those in `settings`.
        """
        parts = split_url(url)
        if parts.scheme not in {"kafka", "kafkas"} or parts.fragment or parts.path.strip("/"):
            raise InvalidConfiguration("invalid Kafka URL", hint="write kafka://host:9092,host:9092")
        own = () if external else ("prefix", "replicas", "sync")
        dotted = [name for name in parse_qs(parts.query, keep_blank_values=True) if "." in name]
        options = options_of(parts, ("mechanism", *CERTIFICATES, *own, *dotted))
        passed: Options = {name: options.pop(name) for name in dotted}
        passed.update(settings or {})
        return cls(
            servers=servers_of(parts, 9092),
            tls=parts.scheme == "kafkas",
            external=external,
            settings=tuple(sorted(passed.items())),
            **login_of(parts),
            **as_fields(cls, options),
        )

    def options(self, defaults: Options | None = None) -> Options:
        """Return a client's settings: the common ones, then its own `defaults`, then the application's."""
        given = dict(self.settings)
        security = "SSL" if self.tls else "PLAINTEXT"
        if self.user or given.keys() & {"sasl.mechanism", "sasl.mechanisms"}:
            security = f"SASL_{security}"
        # librdkafka would write to stderr. Operations report their own errors.
        silence = {} if given.keys() & {"debug", "logger"} else {"log_level": 0}
        login = {"sasl.mechanism": self.mechanism, "sasl.username": self.user, "sasl.password": self.password}
        files = {
            "ssl.ca.location": self.ca_file,
            "ssl.certificate.location": self.cert_file,
            "ssl.key.location": self.key_file,
        }
        return {
            "bootstrap.servers": self.server_name,
            "client.id": "coterie",
            "security.protocol": security,
            **(login if self.user else {}),
            **{name: path for name, path in files.items() if path},
            **silence,
            "allow.auto.create.topics": False,  # Or a producer would bring a deleted topic back.
            "socket.nagle.disable": True,
            # A broker that hangs is given up before an operation fails.
            "socket.timeout.ms": 6000,
            "socket.connection.setup.timeout.ms": 3000,
            "reconnect.backoff.max.ms": 1000,
            **(defaults or {}),
            **given,
        }
