"""The settings of the Kafka engine, parsed from its URL."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

from coterie._core.engines.common.urls import as_fields, options_of, split_url
from coterie._core.ranges import Range
from coterie.errors import InvalidConfiguration

from ..urls import CERTIFICATES, ClientConfig, Prefix, login_of, servers_of

__all__ = ["KafkaConfig", "Options"]

Options = dict[str, str | int | float | bool]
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
    assignor: Literal["range", "roundrobin", "cooperative-sticky", "broker"] = "range"
    """How a shared consumer group assigns partitions. `broker` is the protocol of KIP-848."""
    operation_timeout_s: float = 15.0
    """How long an operation waits for its result before it fails. A failover takes up to 10 s."""
    max_waiting: int = 65_536
    """How many operations may wait to be sent; more are refused."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.user and not self.password:
            raise InvalidConfiguration(
                "the URL has no password", hint="write kafka://user:password@host:9092"
            )

    @property
    def server_name(self) -> str:
        """The brokers' addresses, without credentials, for use in error messages."""
        return ",".join(self.servers)

    @classmethod
    def from_url(cls, url: str, *, external: bool = False) -> KafkaConfig:
        """Return the configuration that `url` stands for.

        `kafka://user:password@host:9092,host:9092?prefix=shop`; `kafkas` with TLS, and the options
        `mechanism`, `ca_file`, `cert_file` and `key_file`. The engine also takes `replicas` and `sync`, and
        an `external` topic takes `assignor`.
        """
        parts = split_url(url)
        if parts.scheme not in {"kafka", "kafkas"} or parts.fragment or parts.path.strip("/"):
            raise InvalidConfiguration("this is not a Kafka URL", hint="write kafka://host:9092,host:9092")
        own = ("assignor",) if external else ("prefix", "replicas", "sync")
        given = login_of(parts) | as_fields(cls, options_of(parts, ("mechanism", *CERTIFICATES, *own)))
        servers = servers_of(parts, 9092)
        return cls(servers=servers, tls=parts.scheme == "kafkas", external=external, **given)

    @property
    def options(self) -> Options:
        """The librdkafka settings that producers, consumers and the admin client share."""
        security = "SSL" if self.tls else "PLAINTEXT"
        if self.user:
            security = f"SASL_{security}"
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
            "log_level": 0,  # librdkafka would write to stderr. Operations report their own errors.
            "allow.auto.create.topics": False,  # Or a producer would bring a deleted topic back.
            "socket.nagle.disable": True,
            # A broker that hangs is given up before an operation fails.
            "socket.timeout.ms": 6000,
            "socket.connection.setup.timeout.ms": 3000,
            "reconnect.backoff.max.ms": 1000,
        }
