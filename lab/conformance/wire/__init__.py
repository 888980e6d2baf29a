"""The conformance suite of the `Wire` port, which carries requests between nodes.

Start at `fixture.py`. Most checks let its `Service` listen on one node, call it from another, and compare
what both ends saw.
"""

from types import ModuleType
from typing import ClassVar

from ..suite import Suite
from . import lifecycle, requests, streams
from .fixture import WireFixture

__all__ = ["WireFixture", "WireSuite"]


class WireSuite(Suite[WireFixture]):
    """The checks for the contract in `coterie._core.ports.wire`."""

    port = "wire"
    modules: ClassVar[tuple[ModuleType, ...]] = (requests, streams, lifecycle)
