"""`python skipping.py LISTED FED` handles a topic that lists some types, after adding events of some types.

Both arguments are lists with commas. It prints the offsets of the events that it has handled.
"""

import asyncio
import json
import os
import sys
from dataclasses import make_dataclass
from typing import Any, Union

from coterie import App
from coterie.events import CloudEvents, Event, Topic
from coterie.testing import Cluster

types = {name: make_dataclass(name.title(), []) for name in sys.argv[1].split(",")}
app = App("skipping")
url = "kafka://broker.invalid/orders"
orders = Topic(
    app, "orders", Union[*types.values()], at=url, partitions=1, format=CloudEvents("/shop", types)
)
handled: list[int] = []


@orders.subscribe_events(group="billing")
async def note(event: Event[Any]) -> None:
    handled.append(event.offset)


async def main() -> None:
    async with Cluster(app, nodes=1, engine=os.environ["COTERIE_ENGINE"]) as cluster:
        for name in sys.argv[2].split(","):
            body = json.dumps({"specversion": "1.0", "type": name, "data": {}})
            await cluster.feed(orders, body.encode(), key="a")
        await cluster.run_until_idle(300)
    print(json.dumps(handled))


if __name__ == "__main__":
    asyncio.run(main())
