"""The safeguards that keep data in its region."""

from __future__ import annotations

import pytest

from coterie.kernel.regions import Homes
from coterie.node import data, opening

from .switches import safeguard
from .wrapping import await_nothing, nothing


@safeguard("homes of tenants")
def serve_every_tenant(patch: pytest.MonkeyPatch) -> None:
    """Every region takes every tenant for its own."""
    patch.setattr(Homes, "check", nothing)


@safeguard("region of the store")
def start_on_any_store(patch: pytest.MonkeyPatch) -> None:
    """A process starts on the engine of another region."""
    patch.setattr(opening, "claim_store", await_nothing)


@safeguard("region of the directory")
def start_in_any_directory(patch: pytest.MonkeyPatch) -> None:
    """A node takes the copies that another region's node has left."""
    patch.setattr(opening, "claim_directory", nothing)


@safeguard("region of an import")
def import_from_anywhere(patch: pytest.MonkeyPatch) -> None:
    """The export of one region is written to the engine of another."""
    patch.setattr(data, "_check_region", await_nothing)
