"""The settings of edge nodes, and of the centre that serves them. No I/O."""

import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, ClassVar

from coterie import NodeConfig
from coterie._core.kernel.settings.config import Settings, setting
from coterie._core.ports.addresses import split_address
from coterie._core.ports.engine import mask_url
from coterie._core.ranges import DAY_S, Range
from coterie.errors import InvalidConfiguration

_URL = re.compile(r"(wss?)://([^/]+)(/[\w./~%-]*)?", re.ASCII)
_MAX_PREFIXES = 64


_Limit = Annotated[int, Range(1, 2**62)]


@dataclass(frozen=True, kw_only=True)
class EdgeSettings(Settings):
    """The settings in the `[edges]` table of coterie.toml."""

    table: ClassVar[str] = "edges"

    edge_maps: str = setting(
        "", "In the centre: the maps that edges may use, comma-separated. Empty refuses all edges.", "NAMES"
    )
    edge: str = setting(
        "", "Makes this an edge node: the centre's `wss://` URLs, comma-separated.", "URL", for_clients=True
    )
    sync: str = setting(
        "", "The maps that an edge keeps a copy of, separated by commas.", "MAP[=PREFIX]", repeated=True
    )
    sync_every_s: Annotated[float, Range(0, 366 * DAY_S)] = setting(
        0.0, "How long an edge stays disconnected after each sync; 0 to stay connected."
    )
    local_services: str = setting(
        "", "The services that an edge calls on itself, not in the centre; comma-separated.", "NAMES"
    )
    edge_token: str = setting("", "The API key or token that an edge sends.", "TOKEN", secret=True)
    edge_ca: str = setting(
        "", "The CA certificates with which an edge verifies the centre; by default, the system's.", "FILE"
    )
    edge_certificate: str = setting("", "The PEM file with an edge's client certificate and key.", "FILE")

    max_edges: _Limit = 512
    """How many edge nodes may be connected at the same time. They count towards `max_connections`."""
    max_edge_bytes: _Limit = 64 * 1024 * 1024
    """The memory that one edge principal's uploads may use on each node, across all eventual maps."""
    max_edge_writers: _Limit = 10_000
    """How many writers and edge names one principal may ever register. They stay in the Store permanently."""

    if TYPE_CHECKING:  # The constructor also takes a `timedelta`, and stores its seconds.

        def __init__(
            self,
            *,
            edge_maps: str = ...,
            edge: str = ...,
            sync: str = ...,
            sync_every_s: float | timedelta = ...,
            local_services: str = ...,
            edge_token: str = ...,
            edge_ca: str = ...,
            edge_certificate: str = ...,
            max_edges: int = ...,
            max_edge_bytes: int = ...,
            max_edge_writers: int = ...,
        ) -> None: ...

    def __post_init__(self) -> None:
        super().__post_init__()
        parse_sync(self.sync)
        if not self.edge and (self.sync or self.sync_every_s or self.local_services):
            raise InvalidConfiguration(
                "sync, sync_every_s and local_services apply only to edge nodes", hint="add --edge wss://HOST"
            )
        if self.edge and self.edge_maps:
            raise centre_setting("edge_maps")
        if self.edge and not re.fullmatch(r"[!-~]*", self.edge_token.partition("\n")[0]):
            raise InvalidConfiguration("edge_token must be printable ASCII without spaces")

    def node_defaults(self) -> Mapping[str, object]:
        """Turn off the HTTP listener by default on an edge."""
        return {"http": "off"} if self.edge else {}

    @property
    def headers(self) -> dict[str, str]:
        """The HTTP headers with which an edge authenticates itself."""
        token = self.edge_token.partition("\n")[0]
        return {"authorization": f"Bearer {token}"} if token else {}


def centre_setting(name: str) -> InvalidConfiguration:
    """Return the error for a setting that an edge must not have."""
    return InvalidConfiguration(
        f"{name} is a setting of the centre, and has no effect on an edge", hint="remove it here"
    )


def edge_directory(app: str, config: NodeConfig) -> Path:
    """Return the directory for an edge's maps. Nodes that share a data folder share no files."""
    return Path(config.data, f"{app}.edge-{config.name}" if config.name else f"{app}.edge").absolute()


def parse_sync(text: str) -> dict[str, list[str]]:
    """Parse a `sync` setting such as `hours=hall-7/,limits` into the key prefixes of each map.

    A map name without a prefix stands for the whole map.
    """
    prefixes: dict[str, list[str]] = {}
    if not text:
        return prefixes
    for part in text.split(","):
        name, equals, prefix = part.strip().partition("=")
        if not name or (equals and not prefix) or len(prefix) > 512:
            raise InvalidConfiguration(
                f"sync must be MAP=PREFIX or MAP, got {part!r}", hint="for instance --sync hours=hall-7/"
            )
        prefixes[name] = sorted({*prefixes.get(name, ()), prefix})
        if len(prefixes[name]) > _MAX_PREFIXES:
            raise InvalidConfiguration(f"sync names more than {_MAX_PREFIXES} prefixes of the map {name!r}")
    return prefixes


def check_centre(url: str, *, mesh: bool) -> None:
    """Raise `InvalidConfiguration` unless an edge can safely connect to `url`.

    With `mesh`, the network already encrypts traffic, so `ws://` is allowed.
    """
    found = _URL.fullmatch(url)
    host = ""
    if found is not None:
        with suppress(ValueError):
            host, _ = split_address(found[2], default_port=0)
    if found is None or not host:
        raise InvalidConfiguration(
            f"edge must be wss://HOST[:PORT][/PATH], got {mask_url(url)!r}",
            hint="name the HTTP gateway of the centre; credentials go in COTERIE_EDGE_TOKEN",
        )
    if found[1] == "ws" and host not in {"localhost", "127.0.0.1", "::1"} and not mesh:
        raise InvalidConfiguration(
            f"edge: {url} would send the token and the data unencrypted",
            hint="use wss://, or --tls mesh if the network is encrypted already",
        )
