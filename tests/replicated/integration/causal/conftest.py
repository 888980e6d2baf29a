"""Clusters in which a write does not reach every node."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
from causal_sample import app, at, bystander, notes, notes_of

from coterie.testing import Cluster


async def greet(cluster: Cluster) -> None:
    await notes.put("hello", "both", durable=True)
    for node in cluster.nodes:
        async with at(node):
            await notes_of(node).get("hello", fresh=True)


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
async def lagging() -> AsyncIterator[Cluster]:
    """For events and steps, which need the Log: two healthy nodes, and an isolated one that only has maps."""
    async with Cluster(app, nodes=2, lease_s=600) as cluster:
        cluster.app = bystander
        await cluster.add()
        await greet(cluster)
        for other in ("notes-1", "notes-2", "caller", "log"):
            cluster.network.cut("notes-3", other)
        yield cluster
