"""Fixtures for pytest."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from ..node import App
from .cluster import Cluster

__all__ = ["cluster_fixture"]


def cluster_fixture(app: App, *, nodes: int = 1, **options: Any) -> Any:
    """Return a fixture that runs a new, empty `Cluster` of `app` for each test.

        cluster = cluster_fixture(app)               # in conftest.py

        async def test_sells(cluster: Cluster) -> None:
            await shop.buy(order)                    # the app's handles work here

    `options` are those of `Cluster`. The fixture is for pytest-asyncio, or else for the plugin of anyio.
    """

    async def cluster() -> AsyncGenerator[Cluster, None]:
        async with Cluster(app, nodes=nodes, **options) as running:
            yield running

    plugin = "pytest_asyncio" if find_spec("pytest_asyncio") else "pytest"
    return import_module(plugin).fixture(cluster)
