"""The settings of a node. Each is declared once, as a field of `NodeConfig`.

Its check, its option, its environment variable, its key in `coterie.toml` and its row in
docs/configuration.md all follow from that field. `coterie._core.node.settings` finds the values.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Annotated, Any, Literal, TypeVar
from urllib.parse import quote

import msgspec

from ...errors import InvalidConfiguration
from ...ports import mask_url
from ...ports.ranges import DAY_S, Field, Range, check_fields, fields_of
from ..telemetry.logs import parse_levels
from .addresses import parse_advertise
from coterie.replicated.edge.settings import check_centre, parse_sync

__all__ = ["CONFIG_FILE", "DEFAULT_URL", "OPTIONS", "NodeConfig", "Option", "check_lines"]

T = TypeVar("T")

CONFIG_FILE = "coterie.toml"
DEFAULT_URL = "sqlite:///{data}/{app}.db"
"""The engine of an app when none is named."""

_IN_TABLES = {
    "node": "name listen advertise lease_s gossip_s drain_s shutdown_delay_s zone release weight",
    "gateway": "http grpc http_token",
    "security": "cluster_key certificates tls tls_members tls_peers",
    "edges": "edge_maps edge sync sync_every_s local_services edge_token edge_ca edge_certificate",
    "work": "queues threads workers",
    "retention": "replies_s runs_s",
    "telemetry": "log_level log_format",
}
"""The settings in each table of the file. Those that say where the data is stand above all tables."""


class Option(msgspec.Struct, frozen=True, kw_only=True):
    """One setting as people give it."""

    name: str
    default: object
    values: Field
    help: str
    metavar: str
    """What stands for the value in `--help`; empty if the name or the type says it."""
    url: bool = False
    """Whether it is the URL of an engine, which may have a password."""
    secret: bool = False
    for_clients: bool = False
    """Whether it is needed to reach the cluster, so that commands which run no node take it too."""
    repeated: bool = False
    """Whether the option may be given several times, for a list that is separated by commas."""

    @property
    def environment(self) -> str:
        return f"COTERIE_{self.name.upper()}"

    @property
    def flag(self) -> str:
        return f"--{self.name.replace('_', '-')}"

    @property
    def table(self) -> str:
        """Its table in the file; empty if it has none."""
        return next((table for table, names in _IN_TABLES.items() if self.name in names.split()), "")

    @property
    def file_key(self) -> str:
        """The key that names a file from which to read it; empty unless it may hold credentials."""
        return f"{self.name}_file" if self.url or self.secret else ""


def _setting(default: T, text: str, metavar: str = "", **traits: bool) -> T:
    """Declare a field that people can set. `text` is its help, and `traits` are those of `Option`."""
    shown = not (traits.get("url") or traits.get("secret"))
    return field(default=default, repr=shown, metadata={"help": text, "metavar": metavar, **traits})


@dataclass(frozen=True, kw_only=True, slots=True)
class NodeConfig:
    """What a node needs to know besides its program. Validated on construction."""

    name: str = _setting("", "The node's name; by default one made up at the start.", "NAME")
    engine: str = _setting("", "The engine; by default SQLite in `data`.", url=True, for_clients=True)
    store: str = _setting("", "The engine for state, if it is not `engine`.", url=True, for_clients=True)
    events: str = _setting("", "The engine for events, if it is not `engine`.", url=True, for_clients=True)
    rows: str = _setting("", "The engine for large maps; by default the store.", url=True, for_clients=True)
    listen: str = _setting(
        "127.0.0.1:0",
        "Where it listens for other nodes (port 0: any free one), or `unix:/path`.",
        "HOST:PORT",
    )
    advertise: str = _setting("", "Where other nodes reach it, if not at `listen`.", "HOST[:PORT]")
    http: str = _setting("127.0.0.1:8400", "Where the HTTP gateway listens, or `off`.", "HOST:PORT|off")
    grpc: str = _setting("off", "Where the gateway also listens for gRPC, or `off`.", "HOST:PORT|off")
    data: str = _setting(".coterie", "Where the embedded engine keeps its files.", "DIR", for_clients=True)

    cluster_key: str = _setting(
        "",
        "The nodes' shared secret, from `coterie security cluster-key`.",
        "KEY",
        secret=True,
        for_clients=True,
    )
    certificates: str = _setting(
        "", "The host's certificate, key and roots; by default `<data>/<app>.tls`.", "DIR", for_clients=True
    )
    tls: Literal["auto", "always", "mesh"] = _setting(
        "auto", "`always` for TLS on loopback too; `mesh` for none, if proxies encrypt.", for_clients=True
    )
    tls_members: str = _setting(
        "", "Further identities with full access: comma-separated, with `*`.", "PATTERNS", for_clients=True
    )
    tls_peers: str = _setting(
        "", "The identities of other apps, which reach only exported services.", "PATTERNS", for_clients=True
    )
    http_token: str = _setting(
        "", "The bearer token that HTTP clients must send; needed beyond loopback.", "TOKEN", secret=True
    )

    edge_maps: str = _setting(
        "", "In the centre: the maps that edges may use, comma-separated. Empty refuses all edges.", "NAMES"
    )
    edge: str = _setting(
        "", "Makes this an edge node: the centre's `wss://` URLs, comma-separated.", "URL", for_clients=True
    )
    sync: str = _setting(
        "", "The maps that an edge keeps a copy of, separated by commas.", "MAP[=PREFIX]", repeated=True
    )
    sync_every_s: Annotated[float, Range(0, 366 * DAY_S)] = _setting(
        0.0, "How long an edge stays disconnected after each sync; 0 to stay connected."
    )
    local_services: str = _setting(
        "", "The services that an edge calls on itself, not in the centre; comma-separated.", "NAMES"
    )
    edge_token: str = _setting("", "The API key or token that an edge sends.", "TOKEN", secret=True)
    edge_ca: str = _setting(
        "", "The roots by which an edge verifies the centre, if not the system's.", "FILE"
    )
    edge_certificate: str = _setting("", "The PEM file with an edge's client certificate and key.", "FILE")

    queues: str = _setting(
        "",
        "The only queues whose runs it takes; `default` stands for runs without one.",
        "NAMES",
        repeated=True,
    )
    threads: Annotated[int, Range(1, 10_000)] = _setting(
        32, "How many plain tasks it runs at a time. Other functions may use 8 more threads."
    )
    workers: Annotated[int, Range(0, 10_000)] | None = _setting(
        None, "How many tasks it runs in processes at a time; by default one a core. With 0 they use threads."
    )

    lease_s: Annotated[float, Range(0.2, 3600, or_zero=True)] = _setting(
        0.0, "How long a silent node stays a member and keeps its locks; 0 for what the engine needs."
    )
    gossip_s: Annotated[float, Range(0.02, 3600, or_zero=True)] = _setting(
        0.5, "How often nodes ask each other whether they live; 0 for never."
    )
    drain_s: Annotated[float, Range(0, DAY_S)] = _setting(
        20.0, "How long a node that was told to stop waits for what it accepted."
    )
    shutdown_delay_s: Annotated[float, Range(0, below="drain_s", or_zero=True)] | None = _setting(
        None, "For how much of `drain_s` it still takes requests; by default 8 s behind a load balancer."
    )
    replies_s: Annotated[float, Range(1, 366 * DAY_S)] = _setting(
        86400.0, "How long the replies of idempotent calls are kept at least."
    )
    runs_s: Annotated[float, Range(3600, 366 * DAY_S)] = _setting(
        7 * 86400.0, "How long the runs of workflows are kept after they end, with their ids and results."
    )
    zone: str = _setting("", "The node's rack or site, for callers that prefer what is near.", "NAME")
    release: str = _setting(
        "", "The version of your program, for `coterie services endpoints --share`.", "NAME"
    )
    weight: Annotated[float, Range(above=0, most=1_000_000)] = _setting(
        1.0, "The node's share of the calls, relative to the weights of the other nodes."
    )

    log_level: str = _setting(
        "", "What is logged, as in `info,coterie.topics=debug`; by default warnings and errors.", "LEVELS"
    )
    log_format: Literal["text", "color", "json"] = _setting(
        "text", "How lines are written. `text` is coloured on a terminal, and `color` anywhere."
    )

    gateway: Mapping[str, Any] = field(default_factory=dict)
    """The table `[gateway]` of the file: limits, timeouts and trusted hosts of the HTTP gateway."""

    def __post_init__(self) -> None:
        check_fields(self)
        self._check_names()
        self._check_addresses()
        self._check_urls()
        self._check_tls()
        for name, option in OPTIONS.items():
            if option.secret and len(self.lines(name)) > 1:
                check_lines(name, self.lines(name))
        parse_levels(self.log_level)
        if self.edge:
            self._check_edge()
        elif self.sync or self.sync_every_s or self.local_services:
            raise InvalidConfiguration(
                "sync, sync_every_s and local_services apply only to edge nodes", hint="add --edge wss://HOST"
            )

    @property
    def queue_names(self) -> tuple[str, ...]:
        """The names in `queues`."""
        return tuple(filter(None, map(str.strip, self.queues.split(","))))

    @property
    def worker_count(self) -> int:
        """`workers`, or its default."""
        cores = len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1
        return cores if self.workers is None else self.workers

    def _check_names(self) -> None:
        if len(self.name) > 64 or not self.name.isprintable() or set(self.name) & {" ", "/"}:
            raise InvalidConfiguration(
                f"a node's name must have at most 64 printable characters, no space and no slash, "
                f"not {self.name!r}"
            )
        if len(self.zone) > 64 or not self.zone.isprintable():
            raise InvalidConfiguration(f"zone must have at most 64 printable characters, not {self.zone!r}")
        if len(self.release) > 64 or not self.release.isprintable() or "=" in self.release:
            raise InvalidConfiguration(
                f"release must have at most 64 printable characters and no =, not {self.release!r}"
            )

    def _check_addresses(self) -> None:
        on_tcp = not self.listen.startswith(("unix:", "memory:"))
        if on_tcp:
            _check_address("listen", self.listen, "unix:/path")
        if self.http != "off":
            _check_address("http", self.http, "off")
        if self.grpc != "off":
            _check_address("grpc", self.grpc, "off")
            if self.http == "off":
                raise InvalidConfiguration(
                    "grpc needs the gateway, but http is off", hint="--http 127.0.0.1:0 keeps it to this host"
                )
        if self.advertise:
            parse_advertise(self.advertise)
            if not on_tcp:
                raise InvalidConfiguration("advertise only applies to nodes that listen on a TCP port")

    def _check_urls(self) -> None:
        for name, url in {
            "engine": self.engine,
            "store": self.store,
            "events": self.events,
            "rows": self.rows,
        }.items():
            if url and ":" not in url:
                raise InvalidConfiguration(
                    f"{name} must be a URL, not {mask_url(url)!r}",
                    hint="for instance sqlite:///.coterie/shop.db",
                )

    def _check_tls(self) -> None:
        if self.cluster_key and len(self.lines("cluster_key")[0]) < 16:
            raise InvalidConfiguration("cluster_key must have at least 16 characters")
        if self.tls == "mesh" and self.certificates:
            raise InvalidConfiguration(
                "certificates have no effect together with tls=mesh", hint="remove one"
            )
        if self.tls == "mesh" and (self.tls_members or self.tls_peers):
            raise InvalidConfiguration(
                "tls_members and tls_peers cannot be enforced together with tls=mesh",
                hint="remove one side; without certificates, every caller has full access",
            )

    def _check_edge(self) -> None:
        parse_sync(self.sync)
        for name in ("engine", "store", "events", "rows", "edge_maps"):
            if getattr(self, name):
                raise InvalidConfiguration(
                    f"{name} is a setting of the centre, and has no effect on an edge", hint="remove it here"
                )
        if not re.fullmatch(r"[!-~]*", self.lines("edge_token")[0]):
            raise InvalidConfiguration("edge_token must be printable ASCII without spaces")
        for url in self.edge.split(","):
            check_centre(url, mesh=self.tls == "mesh")

    def lines(self, name: str) -> tuple[str, ...]:
        """Return the lines of a key or a token. The node uses the first, and accepts all of them."""
        text: str = getattr(self, name)
        return tuple(text.splitlines()) or ("",)

    def engine_url(self, app: str) -> str:
        """Return the URL of the engine, with the default filled in for the app of that name."""
        if self.edge:
            app = quote(self.edge_directory(app).name)
        return self.engine or DEFAULT_URL.format(data=quote(str(Path(self.data).absolute())), app=app)

    def edge_directory(self, app: str) -> Path:
        """Return where an edge keeps its maps. It shares no file with other nodes in the same folder."""
        return Path(self.data, f"{app}.edge-{self.name}" if self.name else f"{app}.edge").absolute()

    def certificate_directory(self, app: str) -> Path:
        """Return where the host's certificate is, or would be."""
        return Path(self.certificates or Path(self.data, f"{app}.tls"))


def check_lines(name: str, lines: Sequence[str]) -> None:
    """Raise `InvalidConfiguration` unless each line can be a key or a token, and is no comment."""
    if len(lines) > 4 or any(len(each) < 16 or " " in each or each[0] == "#" for each in lines):
        raise InvalidConfiguration(f"{name} must have 1 to 4 lines of at least 16 characters, without spaces")


def _check_address(name: str, address: str, alternative: str) -> None:
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal() or int(port) > 65535:
        raise InvalidConfiguration(
            f"{name} must be HOST:PORT, or {alternative}, not {mask_url(address)!r}",
            hint="port 0 takes any free one",
        )


OPTIONS: Mapping[str, Option] = {
    each.name: Option(
        name=each.name, default=each.default, values=fields_of(NodeConfig)[each.name], **each.metadata
    )
    for each in fields(NodeConfig)
    if each.metadata
}
