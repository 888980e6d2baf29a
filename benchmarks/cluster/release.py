"""What a rolling release costs PostgreSQL, as the cluster grows.

    python -m benchmarks.cluster.release [--quick] [--json]

Idle nodes share this process, behind PgBouncer. Some are replaced one after the other. The statements that
the cluster would have sent anyway in that time are subtracted. If the rest does not grow with the number of
nodes, then the cost of a whole release is linear.
"""

import asyncio
import time
from contextlib import AsyncExitStack, ExitStack

from lab.servers.pooler import Pooler

from coterie import App, Node, NodeConfig

from .._harness import Row, Sample, compare, loop_factory, main
from ..work._postgres import Postgres

TITLE = "A rolling release: statements for each node that is replaced"
_PAUSE_S = 2.0
"""Long enough for every node to notice a change of the members."""

app = App("release")


@app.task
def job() -> None:
    """Give the nodes a task to wait for."""


async def measure(postgres: Postgres, size: int, replaced: int) -> Sample:
    """Return the additional statements for each of `replaced` nodes, in a cluster of `size`."""
    async with Pooler(postgres.server.addresses[0], size=20) as pooler, AsyncExitStack() as stack:
        url = f"postgresql://postgres@{pooler.address}/coterie?schema=of_{size}"

        async def start(name: str) -> Node:
            node = Node(app, NodeConfig(name=name, engine=url, http="off"))
            await node.start()
            stack.push_async_callback(node.close)
            return node

        nodes = [await start(f"old-{number}") for number in range(size)]
        period_s = replaced * _PAUSE_S
        await asyncio.sleep(period_s)  # New nodes poll faster.
        before_idling = postgres.counts().statements
        await asyncio.sleep(period_s)
        before_release = postgres.counts().statements
        idle_per_s = (before_release - before_idling) / period_s
        began = time.monotonic()
        for number in range(replaced):
            await start(f"new-{number}")
            await nodes[number].drain()
            await nodes[number].close()
            await asyncio.sleep(_PAUSE_S)
        statements = postgres.counts().statements - before_release
        return Sample((statements - idle_per_s * (time.monotonic() - began)) / replaced)


def run(quick: bool = False) -> list[Row]:
    """Measure a small cluster and a larger one."""
    sizes = (2, 4) if quick else (10, 40)
    replaced = 1 if quick else 5
    with asyncio.Runner(loop_factory=loop_factory) as runner, ExitStack() as stack:
        postgres = Postgres(runner, stack)
        samples = {f"nodes: {size}": [runner.run(measure(postgres, size, replaced))] for size in sizes}
    return compare("statements", samples, unit="per node")


if __name__ == "__main__":
    main(TITLE, run)
