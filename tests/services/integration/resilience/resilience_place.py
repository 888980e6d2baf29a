"""A caller that hosts nothing, beside the nodes of a cluster in this process: all its calls use the wire."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any

from msgspec.structs import replace

from coterie import App
from coterie._core.node import Connection, Node, NodeConfig, connect
from coterie.testing import Cluster

__all__ = ["calling", "counted", "eventually", "samples", "waiting"]


@asynccontextmanager
async def calling(app: App, cluster: Cluster) -> AsyncIterator[Connection]:
    """Let the handles of `app` work as in `app.connect()`."""
    wire = cluster.network._wire("caller")
    ports = replace(cluster.nodes[0].runtime.ports, wire=wire)
    config = NodeConfig(lease_s=1.0)
    try:
        async with connect(app, config=config, ports=ports) as connection:
            yield connection
    finally:
        await wire.close()


def samples(source: Any, metric: str) -> Sequence[Any]:
    """Return the samples of a metric of a node, or of the runtime of a connection."""
    families = getattr(source, "_metrics", source).collect()
    return next(family.samples for family in families if family.name == metric)


def waiting(node: Node) -> dict[str, int]:
    """Return how many calls wait for the limit of each service or method."""
    return {each.labels[0]: each.value for each in samples(node, "coterie_service_waiting")}


def counted(connection: Connection) -> Counter[str]:
    """Return how often policies of the caller did what."""
    found: Counter[str] = Counter()
    for sample in samples(connection.runtime, "coterie_policy_events_total"):
        assert isinstance(sample.value, int | float)
        found[sample.labels[1]] += int(sample.value)
    return found


async def eventually(condition: Callable[[], object]) -> None:
    """Wait until `condition()` is true."""
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.002)
