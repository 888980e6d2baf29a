"""The conformance suite of the `Store` port.

Start at `fixture.py`, which defines the argument of every check. Each other module checks one part of the
port's contract, beginning with `commits.py`.
"""

from types import ModuleType
from typing import ClassVar

from ..suite import Suite
from . import commits, concurrency, leases, lifecycle, races, scans, watches
from .fixture import StoreFixture

__all__ = ["StoreFixture", "StoreSuite"]


class StoreSuite(Suite[StoreFixture]):
    """The checks for the contract in `coterie._core.ports.store`."""

    port = "store"
    modules: ClassVar[tuple[ModuleType, ...]] = (
        commits,
        scans,
        concurrency,
        leases,
        races,
        watches,
        lifecycle,
    )
