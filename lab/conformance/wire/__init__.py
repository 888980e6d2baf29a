"""The conformance suite of the `Wire` port."""

from __future__ import annotations

from types import ModuleType
from typing import ClassVar

from ..suite import Suite
from . import lifecycle, requests, streams
from .fixture import WireFixture

__all__ = ["WireFixture", "WireSuite"]


class WireSuite(Suite[WireFixture]):
    """Every promise of `coterie._core.ports.wire`."""

    port = "wire"
    modules: ClassVar[tuple[ModuleType, ...]] = (requests, streams, lifecycle)
