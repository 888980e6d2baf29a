"""Parses and checks the settings of edge nodes. No I/O."""

from __future__ import annotations

import re

from coterie.errors import InvalidConfiguration
from coterie._core.ports import mask_url

__all__ = ["check_centre", "parse_sync"]

_URL = re.compile(r"(wss?)://([\w.-]+|\[[0-9a-fA-F:]+\])(?::([0-9]{1,5}))?(/[\w./~%-]*)?", re.ASCII)
_MAX_PREFIXES = 64


def parse_sync(text: str) -> dict[str, list[str]]:
    """Return the prefixes of each map in `hours=hall-7/,limits`. A name alone stands for the whole map."""
    prefixes: dict[str, list[str]] = {}
    for part in text.split(",") if text else ():
        name, equals, prefix = part.strip().partition("=")
        if not name or (equals and not prefix) or len(prefix) > 512:
            raise InvalidConfiguration(
                f"sync must be MAP=PREFIX or MAP, not {part!r}", hint="for instance --sync hours=hall-7/"
            )
        prefixes[name] = sorted({*prefixes.get(name, ()), prefix})
        if len(prefixes[name]) > _MAX_PREFIXES:
            raise InvalidConfiguration(f"sync names more than {_MAX_PREFIXES} prefixes of the map {name!r}")
    return prefixes


def check_centre(url: str, *, mesh: bool) -> None:
    """Raise `InvalidConfiguration` unless an edge can safely dial `url`. A `mesh` encrypts by itself."""
    found = _URL.fullmatch(url)
    if found is None or int(found[3] or 0) > 65535:
        raise InvalidConfiguration(
            f"edge must be wss://HOST[:PORT][/PATH], not {mask_url(url)!r}",
            hint="name the HTTP gateway of the centre; credentials go in COTERIE_EDGE_TOKEN",
        )
    if found[1] == "ws" and found[2] not in {"localhost", "127.0.0.1", "[::1]"} and not mesh:
        raise InvalidConfiguration(
            f"edge: {url} would send the token and the data unencrypted",
            hint="use wss://, or --tls mesh if the network is encrypted already",
        )
