"""Clusters in which a write does not reach every node."""

from collections.abc import AsyncIterator, Callable

import pytest
from causal_sample import app, at, notes, replies

from coterie.testing import Cluster


async def greet(cluster: Cluster) -> None:
    await notes.put("hello", "both", durable=True)
    for node in cluster.nodes:
        async with at(node):
            await notes.get("hello", fresh=True)


@pytest.fixture
async def split() -> AsyncIterator[Cluster]:
    """Two nodes that know each other, and reach neither each other nor the Log."""
    async with Cluster(app, nodes=2, lease_s=600) as cluster:
        await greet(cluster)
        for link in (("notes-1", "notes-2"), ("notes-1", "log"), ("notes-2", "log")):
            cluster.network.cut(*link)
        yield cluster
        for node in cluster.nodes:  # A node that stops waits for its changes to be delivered.
            cluster.network.heal(node.name, "log")


@pytest.fixture
def wait_for(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Return a function that changes `wait_s` of both maps."""

    def change(wait_s: float) -> None:
        for mapping in (notes, replies):
            monkeypatch.setattr(mapping, "wait_s", wait_s)

    return change
