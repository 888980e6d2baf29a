"""Describes the services that an app exports to other apps, and the other apps that its clients call.

The `exports` module enforces these declarations.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Protocol

import msgspec

from coterie._core.kernel.declarations import checked_name
from coterie.errors import InvalidConfiguration

from .directory import ServiceEndpoint

__all__ = ["VERSION", "ClientRoute", "Export", "Provider"]

VERSION = r"[0-9]{1,6}\.[0-9]{1,6}"


class Export(msgspec.Struct, frozen=True):
    """A service that other apps may call, with its versions, each `MAJOR.MINOR`."""

    name: str
    versions: Sequence[str]

    def __post_init__(self) -> None:
        for version in self.versions:
            _parse(version)

    def satisfies(self, wanted: str) -> bool:
        """Return whether an exported version has the same major as `wanted`, and at least its minor."""
        major, minor = _parse(wanted)
        return any(each[0] == major and each[1] >= minor for each in map(_parse, self.versions))


class Provider(msgspec.Struct, frozen=True):
    """Another app whose service a client calls. Without `addresses`, its nodes are found in the engine."""

    app: str
    version: str
    addresses: Sequence[str]
    identity: str = ""

    def __post_init__(self) -> None:
        checked_name("the app that exports a service", self.app)
        _parse(self.version)


class ClientRoute(Protocol):
    """Routes a client's calls out of the cluster: to another app, or from an edge node to the centre."""

    def endpoints(self, service: str) -> Sequence[ServiceEndpoint]:
        """Return the endpoints that accept calls to `service`."""
        ...


def _parse(version: object) -> tuple[int, int]:
    if not isinstance(version, str) or not re.fullmatch(VERSION, version):
        raise InvalidConfiguration(f'the version of an export is text such as "1.2", not {version!r}')
    major, _, minor = version.partition(".")
    return int(major), int(minor)
