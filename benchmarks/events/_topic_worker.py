"""One candidate of the `topics` benchmark, in a process of its own.

    python -m benchmarks.events._topic_worker ENGINE CANDIDATE URL [URL OF THE STORE]

For each input line `IN_FLIGHT SECONDS`, it writes a line with what it measured. To profile Coterie:

    echo 512 3 | pyinstrument -m benchmarks.events._topic_worker sqlite coterie sqlite:///bench.db
"""

from __future__ import annotations

import asyncio
import math
import sys
from contextlib import AsyncExitStack

import msgspec

from coterie import App, Node, NodeConfig, Transaction
from coterie._core.ports.context import CURRENT
from coterie.events import Topic

from .._harness import loop_factory
from ._topic_load import KEYS, PARTITIONS, Load, Order, Publish, order
from ._topic_peers import PEERS

__all__ = ["AT_LEAST_ONCE", "ONCE", "OURS"]

ONCE = "effects once"
AT_LEAST_ONCE = "same writes, no txn"
OURS = {"coterie": KEYS, AT_LEAST_ONCE: KEYS, ONCE: KEYS, "once, 16 keys": 16}
"""The candidates of Coterie, and how many keys their events have."""
_LAST = 16
"""A round ends when so many of its last events are committed."""


async def open_coterie(load: Load, store: str, name: str) -> Publish:
    """Start a node with the default settings. All candidates but `coterie` count events in a strong map."""
    app = App(f"bench-{list(OURS).index(name)}")
    orders = Topic(app, "orders", Order, key=lambda order: order.key, partitions=PARTITIONS)
    counts = app.map("counts", int)

    async def handle(event: Order) -> None:
        load.handled(event)

    async def count(event: Order, txn: Transaction) -> None:
        txn.put(counts, event.key, await txn.get(counts, event.key, 0) + 1)
        load.handled(event)

    async def count_at_least_once(event: Order) -> None:
        CURRENT.set(node._call)  # Otherwise Coterie would make even this write happen once, at a cost.
        before = await counts.get(event.key, 0)
        load.handled(event)  # Before the commit, as in `count`.
        await counts.put(event.key, before + 1)

    async def committed(number: int) -> None:
        key, expected = order(number, load.keys).key, math.ceil(number / load.keys)
        while await counts.get(key, 0) < expected:  # noqa: ASYNC110
            await asyncio.sleep(0.002)

    async def settled() -> None:
        await asyncio.gather(*map(committed, range(load.published, 0, -1)[:_LAST]))

    async def verified() -> None:
        while (total := sum([item.value async for item in counts.scan()])) != load.published:
            assert total < load.published, "an event was counted twice"
            await asyncio.sleep(0.005)

    if name == "coterie":
        orders.subscribe(group="bench")(handle)
    else:
        orders.subscribe(group="bench")(count_at_least_once if name == AT_LEAST_ONCE else count)
        load.settled, load.verified = settled, verified
    node = Node(app, NodeConfig(engine=store or load.url, events=load.url, http="off"))
    await node.start()
    load.stack.push_async_callback(node.close)
    return orders.publish


async def main(engine: str, name: str, url: str, store: str = "") -> None:
    """Measure on request, until the input ends."""
    async with AsyncExitStack() as stack:
        if name in OURS:
            load = Load(url, stack, OURS[name])
            publish = await open_coterie(load, store, name)
        else:
            load = Load(url.partition("?")[0], stack)
            publish = await PEERS[engine][name](load)
        line = "128 0.5"  # Opens the connections. The first answer says that the consumer is running.
        while line:
            in_flight, seconds = line.split()
            measured = await load.measure(publish, int(in_flight), float(seconds))
            print(msgspec.json.encode(measured).decode(), flush=True)
            line = await asyncio.to_thread(sys.stdin.readline)


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        runner.run(main(*sys.argv[1:]))
