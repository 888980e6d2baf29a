"""Overload: what a service with default settings still answers in time, at three times its capacity.

    python -m benchmarks.services.overload [--quick] [--json]

A node in a process of its own gets calls over HTTP, at a steady rate, whether or not it answers. A call
counts if it succeeds within the default deadline of 5 s. `waits` needs one of two connections for 50 ms, and
`computes` blocks the event loop for 25 ms, so both can answer 40 calls a second. The figure covers the whole
overload, with the seconds before the node has noticed it. For comparison, the same methods have a limit too
large to matter, which switches load shedding off.
"""

import asyncio
import sys
import time
from contextlib import suppress

import aiohttp

from coterie import App, Node, NodeConfig
from coterie.services import service

from .._harness import Goal, Row, Sample, compare, loop_factory, main, worker

TITLE = "Overload: calls that are answered in time, at three times the capacity"
CAPACITY, DEADLINE_S, CONNECTIONS = 40, 5.0, 700


class Reports:
    """Two ways to be busy."""

    def __init__(self) -> None:
        self._connections = asyncio.Semaphore(2)

    async def waits(self) -> None:
        """Wait for a connection, and use it."""
        async with self._connections:
            await asyncio.sleep(2 / CAPACITY)

    async def computes(self) -> None:
        """Keep the event loop busy."""
        time.sleep(1 / CAPACITY)  # noqa: ASYNC251


async def serve(*, sheds: bool) -> None:
    """Run a node until the process is killed."""
    app = App("reports")
    service(app, limit=None if sheds else 1_000_000)(Reports)
    await (node := Node(app, NodeConfig(engine="memory:", http="127.0.0.1:0", lease_s=600))).start()
    print(node.http_address, flush=True)
    await asyncio.Event().wait()


async def answered(url: str, seconds: int) -> Sample:
    """Return the calls that have succeeded in time, as a percentage of what the service can do."""
    loop, latencies_s = asyncio.get_running_loop(), list[float]()

    async def connect() -> None:
        async with session.get(url.partition("/Reports")[0] + "/healthz") as response:
            await response.read()

    async def call() -> None:
        began = loop.time()
        with suppress(TimeoutError, aiohttp.ClientError):
            async with asyncio.timeout(DEADLINE_S), session.post(url, json={}) as response:
                await response.read()
                if response.ok and loop.time() <= first + seconds:
                    latencies_s.append(loop.time() - began)

    async with (
        aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session,
        asyncio.TaskGroup() as calls,
    ):
        # Like a proxy, the client has a pool of connections that are open already.
        await asyncio.gather(*(connect() for _ in range(CONNECTIONS)))
        first = loop.time()
        for number in range(3 * CAPACITY * seconds):
            await asyncio.sleep(first + number / (3 * CAPACITY) - loop.time())
            calls.create_task(call())
    return Sample.of(100 * len(latencies_s) / (CAPACITY * seconds), latencies_s)


def run(quick: bool = False) -> list[Row]:
    """Measure both methods, with and without load shedding. Each has a node of its own, and little to do."""

    async def measure(method: str, how: str) -> list[Sample]:
        with worker("services.overload", "serve", how) as (_, address):
            return [await answered(f"{address}/Reports/{method}", 30 if quick else 60)]

    async def both(method: str) -> list[Row]:
        ways = ("default", "without shedding")
        samples = dict(zip(ways, await asyncio.gather(*(measure(method, how) for how in ways)), strict=True))
        return compare(f"a method that {method}", samples, unit="%", goals=[Goal("default", at_least=80)])

    with asyncio.Runner(loop_factory=loop_factory) as runner:
        return runner.run(both("waits")) + runner.run(both("computes"))


if __name__ == "__main__":
    if sys.argv[1:2] == ["serve"]:
        asyncio.Runner(loop_factory=loop_factory).run(serve(sheds=sys.argv[2] == "default"))
    main(TITLE, run)
