"""The engine's URL and its bounds."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from urllib.parse import unquote

from ...errors import InvalidConfiguration
from ..common.urls import options_of, split_url, validate_certificates, with_latest_login

__all__ = ["KafkaConfig", "Options"]

_OPTIONS = {"mechanism", "ca_file", "cert_file", "key_file"}
_MECHANISMS = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512")
_ASSIGNORS = ("range", "roundrobin", "cooperative-sticky", "broker")
_PREFIX = re.compile(r"[A-Za-z0-9-]{1,32}")

Options = dict[str, str | int | float | bool]
"""Settings of librdkafka."""


@dataclass(frozen=True, kw_only=True, slots=True)
class KafkaConfig:
    """The brokers' addresses, the login, and the bounds that the client keeps. Validated on construction."""

    servers: tuple[str, ...]
    """`host:port` of some brokers. They tell the client of the others."""
    user: str = ""
    password: str = field(default="", repr=False)
    mechanism: str = "PLAIN"
    """How to log in: PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512."""
    tls: bool = False
    ca_file: str = ""
    cert_file: str = ""
    key_file: str = ""
    prefix: str = "coterie"
    """The names of all topics in Kafka begin with it. Programs that share data have the same prefix."""
    replicas: int = 0
    """How many brokers keep each new topic; 0 means 3, or 1 if the cluster is a single broker."""
    sync: bool = True
    """Whether brokers sync the records of new topics to the disk before they acknowledge them."""
    external: bool = False
    """Whether the topics belong to other programs. Then their names have no prefix."""
    assignor: str = "range"
    """How a shared consumer group assigns partitions. `broker` is the protocol of KIP-848."""
    operation_timeout_s: float = 15.0
    """How long an operation waits for its result before it fails. A failover takes up to 10 s."""
    max_waiting: int = 65_536
    """How many operations may wait to be sent; more are refused."""
    url: str = field(default="", repr=False, compare=False)
    """What `from_url` was given."""

    def __post_init__(self) -> None:
        if not self.servers or not all(self.servers):
            raise InvalidConfiguration("the URL names no broker", hint="write kafka://host:9092")
        if not _PREFIX.fullmatch(self.prefix):
            raise InvalidConfiguration(
                f"the prefix must be up to 32 letters, digits and dashes, not {self.prefix!r}"
            )
        if not 0 <= self.replicas <= 9:
            raise InvalidConfiguration("replicas must be a number from 1 to 9")
        if self.mechanism not in _MECHANISMS:
            raise InvalidConfiguration(
                f"mechanism must be one of {', '.join(_MECHANISMS)}, not {self.mechanism!r}"
            )
        if self.assignor not in _ASSIGNORS:
            raise InvalidConfiguration(
                f"assignor must be one of {', '.join(_ASSIGNORS)}, not {self.assignor!r}"
            )
        if self.user and not self.password:
            raise InvalidConfiguration(
                "the URL has no password", hint="write kafka://user:password@host:9092"
            )
        validate_certificates(
            tls=self.tls, ca_file=self.ca_file, cert_file=self.cert_file, key_file=self.key_file
        )

    @property
    def server_name(self) -> str:
        """What messages call the brokers: their addresses, without credentials."""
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
        options = options_of(parts, _OPTIONS | ({"assignor"} if external else {"prefix", "replicas", "sync"}))
        login, _, hosts = parts.netloc.rpartition("@")
        user, _, password = login.partition(":")
        replicas, sync = options.get("replicas", "0"), options.get("sync", "yes")
        if sync not in {"yes", "no"}:
            raise InvalidConfiguration(f"sync must be yes or no, not {sync!r}")
        return cls(
            url=url,
            servers=tuple(map(_with_port, hosts.split(","))),
            user=unquote(user),
            password=unquote(password),
            mechanism=options.get("mechanism", "PLAIN"),
            tls=parts.scheme == "kafkas",
            ca_file=options.get("ca_file", ""),
            cert_file=options.get("cert_file", ""),
            key_file=options.get("key_file", ""),
            prefix=options.get("prefix", "coterie"),
            replicas=int(replicas) if replicas.isdigit() else -1,
            sync=sync == "yes",
            external=external,
            assignor=options.get("assignor", "range"),
        )

    @property
    def options(self) -> Options:
        """What all clients of librdkafka have in common."""
        security = ("SASL_SSL" if self.tls else "SASL_PLAINTEXT") if self.user else "SSL" if self.tls else ""
        now = with_latest_login(self)
        login = {"sasl.mechanism": self.mechanism, "sasl.username": now.user, "sasl.password": now.password}
        files = {
            "ssl.ca.location": self.ca_file,
            "ssl.certificate.location": self.cert_file,
            "ssl.key.location": self.key_file,
        }
        return {
            "bootstrap.servers": self.server_name,
            "client.id": "coterie",
            "security.protocol": security or "PLAINTEXT",
            **(login if self.user else {}),
            **{name: path for name, path in files.items() if path},
            "log_level": 0,  # It would write to stderr. Operations report their own errors.
            "allow.auto.create.topics": False,  # Or a producer would bring a deleted topic back.
            "socket.nagle.disable": True,
            # A broker that hangs is given up before an operation fails.
            "socket.timeout.ms": 6000,
            "socket.connection.setup.timeout.ms": 3000,
            "reconnect.backoff.max.ms": 1000,
        }


def _with_port(host: str) -> str:
    return host if not host or re.search(r":\d+$", host) else f"{host}:9092"
