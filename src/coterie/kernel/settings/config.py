"""A node's configuration: each value, where it came from, and what is wrong with it.

The order of precedence is command line, environment, `coterie.toml`, default. `coterie config`
prints the outcome.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import msgspec

from ...engines import DEFAULT_URL, find_engine
from ...errors import InvalidConfiguration, most_similar
from ...ports import mask_url
from ...ports.engine import RotatingUrl
from ..telemetry.logs import parse_levels
from .addresses import parse_advertise

if TYPE_CHECKING:
    from ..secrets import Secret

__all__ = [
    "CONFIG_FILE",
    "MIN_AUDIT_S",
    "OPTIONS",
    "REMOVED",
    "SOURCES",
    "NodeConfig",
    "Option",
    "Setting",
    "refuse_removed",
    "resolve",
]

_SPLIT = re.compile(r"(?:^|\s)[A-Za-z][\w-]*=|,\s*(?:postgres|postgresql|sqlite)://")
"""Finds `NAME=URL`, or a second database after a comma."""
CONFIG_FILE = "coterie.toml"
MIN_AUDIT_S = 30 * 86400

REMOVED: dict[str, str] = {
    "wire": "nodes call each other directly, at their --listen addresses; see docs/deploy.md#behind-nat",
    "tunnel": "connect the hosts by a VPN, or run the one behind NAT as an edge node, with --edge",
    "ca": "nodes do not issue certificates: run `coterie ca issue --ca FILE`, and copy the files to the host",
    "join_token": "run `coterie ca issue` where the CA is, and copy the files to this host",
}
"""The settings that no longer exist, each with what to use instead."""


@dataclass(frozen=True, kw_only=True, slots=True)
class NodeConfig:
    """What a node needs to know besides its program. Validated on construction."""

    name: str = ""
    """The node's name; empty for one made up at the start."""
    engine: str = field(default="", repr=False)
    """The URL of the engine; empty for SQLite in the data directory."""
    store: str = field(default="", repr=False)
    """The URL of the engine for state, when it is not `engine`."""
    log: str = field(default="", repr=False)
    """The URL of the engine for events, when it is not `engine`."""
    listen: str = "127.0.0.1:0"
    """Where the node listens for other nodes: `host:port` (port 0 for any free one) or `unix:/path`."""
    advertise: str = ""
    """The `host` or `host:port` that other nodes connect to, if it differs from `listen`."""
    http: str = "127.0.0.1:8000"
    """Where the HTTP gateway listens, or `off`."""
    data: str = ".coterie"
    """The directory of the embedded engine's files, as seen from where the node is started."""
    cluster_key: str = field(default="", repr=False)
    """A secret that all nodes share, from `coterie key`. Between hosts it gives them mutual TLS."""
    certificates: str = ""
    """The directory with the host's certificate, key and roots; by default `<data>/<app>.tls`, if present."""
    tls: str = "auto"
    """`auto`; `always` for TLS on loopback too; `mesh` for none, if proxies encrypt the traffic already."""
    tls_members: str = ""
    """Further certificate identities with full access, as nodes have: comma-separated patterns with `*`."""
    tls_peers: str = ""
    """The identities of other apps, in the same form. They reach only exported services."""
    http_token: str = field(default="", repr=False)
    """A bearer token that HTTP clients must send; needed to listen beyond loopback."""
    edge_maps: str = ""
    """In the centre: the maps that edge nodes may use, separated by commas. Empty refuses all edges."""
    edge: str = ""
    """Makes this an edge node: the `wss://` URLs of the centre's gateways, separated by commas."""
    sync: str = ""
    """What an edge keeps a copy of: `MAP=PREFIX` or `MAP`, separated by commas."""
    sync_every_s: float = 0.0
    """For how many seconds an edge stays disconnected after each sync; 0 to stay connected."""
    local_services: str = ""
    """The services that an edge's clients call on the edge, and not in the centre, separated by commas."""
    edge_token: str = field(default="", repr=False)
    """The API key or other bearer token that an edge sends to the centre."""
    edge_ca: str = ""
    """The PEM file with the roots by which an edge verifies the centre; by default those of the system."""
    edge_certificate: str = ""
    """The PEM file with an edge's client certificate and its key."""
    lease_s: float = 0.0
    """How long a silent node stays a member and keeps its locks, in seconds; 0 for what the engine needs."""
    gossip_s: float = 0.5
    """How often nodes ask each other whether they live, in seconds; 0 for never."""
    drain_s: float = 20.0
    """How long a node that was told to stop waits for what it accepted, in seconds."""
    shutdown_delay_s: float | None = None
    """For how many seconds of `drain_s` it still takes requests; by default 8 behind a load balancer."""
    replies_s: float = 86400.0
    """How long the replies of idempotent calls are kept at least, in seconds."""
    runs_s: float = 7 * 86400.0
    """How long the runs of workflows are kept after they end, with their ids and results, in seconds."""
    audit_s: float = 400 * 86400.0
    """How long the audit log keeps an event, in seconds; at least 30 days."""
    zone: str = ""
    """Where the node is, for callers that prefer what is near: a rack, a data centre, a region."""
    weight: float = 1.0
    """The node's share of the calls, relative to the weights of the other nodes."""
    tracing: str = "on"
    """`off` records no spans. The node still passes on the trace context of calls."""
    trace_sample: float | None = None
    """The share of new traces to record, 0 to 1; by default one a second for each operation."""
    trace_slow_s: float = 1.0
    """A call that takes this many seconds leaves a span even if it is not sampled."""
    trace_incoming_per_s: float = 100.0
    """How many traces a second a node records because HTTP clients, events or other apps ask for it."""
    log_level: str = ""
    """Which lines are logged, as in `info,coterie.topics=debug`; by default warnings and errors."""
    log_format: str = "text"
    """`text`, which is coloured on a terminal; `color` for colours anywhere; or `json`."""
    policy: Mapping[str, Any] = field(default_factory=dict)
    """The table `[policy]` of the file: what replaces values of the policies that the program declares."""
    admission: Mapping[str, Any] = field(default_factory=dict)
    """The table `[admission]` of the file: what replaces the limits of services and methods at a node."""
    gateway: Mapping[str, Any] = field(default_factory=dict)
    """The table `[gateway]` of the file: limits, timeouts and trusted hosts of the HTTP gateway."""
    secrets: Mapping[str, Secret] = field(default_factory=dict)
    """The settings that come from a file or a command, and so may change while the node runs."""

    def __post_init__(self) -> None:
        for name in ("listen", "http"):
            _check_address(name, getattr(self, name), off=name == "http")
        self._check_urls()
        self._check_tls()
        self._check_tracing()
        self._check_deployment()
        self._check_logs()
        if self.edge or self.sync or self.sync_every_s or self.local_services:
            from .edges import check_edge

            check_edge(self)
        if len(self.name) > 64 or not self.name.isprintable() or set(self.name) & {" ", "/"}:
            raise InvalidConfiguration(
                f"a node's name must have at most 64 printable characters, no space and no slash, "
                f"not {self.name!r}"
            )
        if self.lease_s and not 0.2 <= self.lease_s <= 3600:
            raise InvalidConfiguration(
                f"lease_s must be between 0.2 and 3600 seconds, or 0, not {self.lease_s}"
            )
        if self.gossip_s and not 0.02 <= self.gossip_s <= 3600:
            raise InvalidConfiguration(
                f"gossip_s must be between 0.02 and 3600 seconds, or 0, not {self.gossip_s}"
            )
        if not 3600 <= self.runs_s <= 86400 * 366:
            raise InvalidConfiguration(
                f"runs_s must be between 3600 and {86400 * 366} seconds (366 days), not {self.runs_s}"
            )
        if not 1 <= self.replies_s <= 86400 * 366:
            raise InvalidConfiguration(
                f"replies_s must be between 1 and {86400 * 366} seconds (366 days), not {self.replies_s}"
            )
        if not 0 < self.weight <= 1e6:
            raise InvalidConfiguration(f"weight must be above 0 and at most 1000000, not {self.weight}")
        if len(self.zone) > 64 or not self.zone.isprintable():
            raise InvalidConfiguration(f"zone must have at most 64 printable characters, not {self.zone!r}")
        if self.cluster_key and len(self.cluster_key) < 16:
            raise InvalidConfiguration("cluster_key must have at least 16 characters")

    def _check_tls(self) -> None:
        if self.tls not in {"auto", "always", "mesh"}:
            raise InvalidConfiguration(f"tls must be auto, always or mesh, not {self.tls!r}")
        if self.tls == "mesh" and (self.certificates or self.tls == "always"):
            raise InvalidConfiguration(
                "certificates and tls=always have no effect together with tls=mesh",
                hint="remove one side",
            )
        if self.tls == "mesh" and (self.tls_members or self.tls_peers):
            raise InvalidConfiguration(
                "tls_members and tls_peers cannot be enforced together with tls=mesh",
                hint="remove one side; without certificates, every caller has full access",
            )

    def _check_tracing(self) -> None:
        if self.tracing not in {"on", "off"}:
            raise InvalidConfiguration(f"tracing must be on or off, not {self.tracing!r}")
        for name, most in {"trace_sample": 1, "trace_slow_s": 86400, "trace_incoming_per_s": 10**6}.items():
            if not 0 <= (getattr(self, name) or 0) <= most:
                raise InvalidConfiguration(f"{name} must be between 0 and {most}, not {getattr(self, name)}")

    def _check_deployment(self) -> None:
        if self.listen == "tunnel:0":
            raise InvalidConfiguration("listen is tunnel:0, but tunnels were removed", hint=REMOVED["tunnel"])
        if not self.audit_s >= MIN_AUDIT_S:
            raise InvalidConfiguration(
                f"audit_s must be at least {MIN_AUDIT_S} (30 days), not {self.audit_s}"
            )
        if self.advertise:
            parse_advertise(self.advertise)
            if self.listen.startswith(("unix:", "memory:")):
                raise InvalidConfiguration("advertise only applies to nodes that listen on a TCP port")
        if not 0 <= self.drain_s <= 86400:
            raise InvalidConfiguration(f"drain_s must be between 0 and 86400 seconds, not {self.drain_s}")
        if self.shutdown_delay_s and not 0 < self.shutdown_delay_s < self.drain_s:
            raise InvalidConfiguration(
                f"shutdown_delay_s must be at least 0 and less than drain_s ({self.drain_s:g}), "
                f"not {self.shutdown_delay_s}"
            )

    def _check_logs(self) -> None:
        parse_levels(self.log_level)
        if self.log_format not in {"text", "color", "json"}:
            raise InvalidConfiguration(f"log_format must be text, color or json, not {self.log_format!r}")

    def _check_urls(self) -> None:
        if _SPLIT.search(self.store):
            raise InvalidConfiguration(
                "store names the databases of a split, but splits were removed",
                hint="give store the URL of one database; topics and actors still shard",
            )
        for name, url in {"engine": self.engine, "store": self.store, "log": self.log}.items():
            if url and ":" not in url:
                raise InvalidConfiguration(
                    f"{name} must be a URL, not {mask_url(url)!r}",
                    hint="for instance sqlite:///.coterie/shop.db",
                )

    def versions(self, name: str) -> tuple[str, ...]:
        """Return the values of a key or a token that are valid now. The node uses the first."""
        return self.secrets[name].versions() if name in self.secrets else (getattr(self, name),)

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


def _check_address(name: str, address: str, *, off: bool) -> None:
    if (off and address == "off") or (address.startswith(("unix:", "memory:")) and not off):
        return
    host, colon, port = address.rpartition(":")
    if not colon or not host or not port.isdigit() or int(port) > 65535:
        also = ", or off" if off else ", or unix:/path"
        raise InvalidConfiguration(
            f"{name} must be HOST:PORT{also}, not {address!r}", hint="port 0 takes any free one"
        )


class Option(msgspec.Struct, frozen=True):
    """One setting as people give it."""

    name: str
    parse: Callable[[str], Any]
    secret: bool = False

    @property
    def environment(self) -> str:
        return f"COTERIE_{self.name.upper()}"

    @property
    def flag(self) -> str:
        return f"--{self.name.replace('_', '-')}"


class Setting(msgspec.Struct, frozen=True):
    """A setting's value and where it came from."""

    option: Option
    value: Any
    source: str


_TABLES = ("policy", "admission", "gateway")
"""Of the file only; what stands in them is checked when a node starts."""

_SECRETS = frozenset({"cluster_key", "edge_token", "http_token"})
_URLS = ("engine", "store", "log")
SOURCES = tuple(f"{name}_{kind}" for name in (*_URLS, *sorted(_SECRETS)) for kind in ("file", "command"))
"""Further keys of the file, and variables, that say where to get a setting that may hold a secret."""

OPTIONS: Mapping[str, Option] = {
    each.name: Option(each.name, float if "float" in str(each.type) else str, each.name in _SECRETS)
    for each in fields(NodeConfig)
    if each.name not in {*_TABLES, "secrets"}
}


def resolve(
    command_line: Mapping[str, Any], environ: Mapping[str, str], directory: Path | None = None
) -> tuple[NodeConfig, list[Setting]]:
    """Return the configuration and each setting's source.

    `command_line` has the options that were given, by name; None stands for not given. Raises
    `InvalidConfiguration` for unknown keys and for values that cannot be right, naming the source.
    """
    path = (directory or Path()) / CONFIG_FILE
    file = _read_file(path)
    for variable in environ:
        if variable.startswith("COTERIE_"):
            refuse_removed(variable.removeprefix("COTERIE_").lower(), f"environment ({variable})")
    defaults = NodeConfig()
    settings, secrets = [], {}
    for name, option in OPTIONS.items():
        if command_line.get(name) is not None:
            setting = Setting(option, command_line[name], f"command line ({option.flag})")
        elif secret := _secret(option, environ, file, path):
            secrets[name] = secret
            setting = Setting(option, secret.versions()[0], secret.source)
        elif option.environment in environ:
            setting = Setting(option, environ[option.environment], f"environment ({option.environment})")
        elif name in file:
            setting = Setting(option, file[name], str(path))
        else:
            setting = Setting(option, getattr(defaults, name), "default")
        settings.append(_parsed(setting))
    if any(each.option.name == "edge" and each.value for each in settings):  # An edge opens no port unasked.
        http = Setting(OPTIONS["http"], defaults.http, "default")
        settings = [Setting(http.option, "off", "default") if each == http else each for each in settings]
    values = {setting.option.name: setting.value for setting in settings}
    values |= {name: RotatingUrl(secrets[name].versions) for name in _URLS if name in secrets}
    try:
        tables: Any = {name: _table(file, name, path) for name in _TABLES}
        return NodeConfig(**values, **tables, secrets=secrets), settings
    except InvalidConfiguration as error:
        given = [f"{s.option.name} from {s.source}" for s in settings if s.source != "default"]
        about = [text for text in given if text.split(" ", 1)[0] in error.message]
        raise InvalidConfiguration(
            f"{error.message} [{'; '.join(about)}]" if about else error.message, hint=error.hint
        ) from error


def refuse_removed(key: str, source: str) -> None:
    """Raise `InvalidConfiguration` if `key` sets, or says where to get, a setting that no longer exists."""
    name = key if key in REMOVED else key.removesuffix("_file").removesuffix("_command")
    if name in REMOVED:
        raise InvalidConfiguration(f"the setting {name} was removed [{source}]", hint=REMOVED[name])


def _secret(option: Option, environ: Mapping[str, str], file: Mapping[str, Any], path: Path) -> Secret | None:
    """Return where a setting comes from, if that is a file or a command."""
    name = option.name
    keys = (name, f"{name}_file", f"{name}_command")
    if keys[1] not in SOURCES:
        return None
    given = {key: environ[variable] for key in keys if (variable := f"COTERIE_{key.upper()}") in environ}
    given = given or {key: file[key] for key in keys if key in file}
    if len(given) > 1:
        raise InvalidConfiguration(f"{' and '.join(given)} are both set", hint="keep one")
    if not given or name in given:
        return None
    ((key, source),) = given.items()
    if type(source) is not str or not source:
        raise InvalidConfiguration(f"{key} must be text, and not empty")
    from ..secrets import Secret

    if key == keys[1]:
        secret = Secret(name, env=option.environment, file=(path.parent / source).absolute())
    else:
        secret = Secret(name, env=option.environment, command=source)
    secret.require(_check_lines if option.secret else partial(_check_new_url, secret.versions()[0]))
    return secret


def _check_lines(versions: tuple[str, ...]) -> None:
    if len(versions) > 4 or any(len(each) < 16 or " " in each or each[0] == "#" for each in versions):
        raise InvalidConfiguration("it must have 1 to 4 lines of at least 16 characters, without spaces")


def _check_new_url(first: str, versions: tuple[str, ...]) -> None:
    places = {(url.partition(":")[0], url.partition("@")[2] or url) for url in (first, versions[0])}
    if versions[0] != first and (len(places) > 1 or not find_engine(first).rotates_login):
        raise InvalidConfiguration("this change of the URL needs a restart of the node")


def _parsed(setting: Setting) -> Setting:
    option = setting.option
    if setting.value is None:
        return setting
    if not isinstance(setting.value, str) and option.parse is str:
        given = "a secret number" if option.secret else repr(setting.value)
        raise InvalidConfiguration(f"{option.name} must be text, not {given} [{setting.source}]")
    try:
        return Setting(option, option.parse(setting.value), setting.source)
    except (TypeError, ValueError):
        raise InvalidConfiguration(
            f"{option.name} must be a number, not {setting.value!r} [{setting.source}]"
        ) from None


def _table(file: Mapping[str, Any], name: str, path: Path) -> Mapping[str, Any]:
    table = file.get(name, {})
    if not isinstance(table, Mapping):
        raise InvalidConfiguration(f"{path}: {name} must be a table, not {table!r}", hint=f"[{name}]")
    return table


def _read_file(path: Path) -> Mapping[str, Any]:
    try:
        content: Mapping[str, Any] = msgspec.toml.decode(path.read_bytes().removeprefix(codecs.BOM_UTF8))
    except FileNotFoundError:
        return {}
    except (OSError, UnicodeDecodeError, msgspec.DecodeError) as error:
        raise InvalidConfiguration(f"{path} cannot be read: {error}") from error
    for key in content:
        refuse_removed(key, str(path))
        if key not in {*OPTIONS, *_TABLES, *SOURCES}:
            near = most_similar(key, [*OPTIONS, *_TABLES, *SOURCES])
            raise InvalidConfiguration(
                f"{path} has an unknown key {key!r}",
                hint=f"did you mean {near!r}?" if near else f"known keys: {', '.join(OPTIONS)}",
            )
    return content
