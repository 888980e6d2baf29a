"""The CAP theorem in a simulated partition: a strong map stays consistent, and an eventual map available.

    python examples/cap.py

Three nodes run in virtual time. Sydney is cut off from the other two and from the engine. Meanwhile a
customer at each node buys a kettle from the stock, and adds an item to a shared cart.
"""

import asyncio
import logging
import socket
from collections.abc import AsyncIterator

from coterie import App
from coterie.errors import DeadlineExceeded, Unavailable
from coterie.replicated import AddWinsSet, EventualMap
from coterie.testing.simulation import World, run
from coterie.testing.simulation.nodes import run_node
from coterie.testing.simulation.standin import StandIn

ITEMS = {"berlin": "milk", "paris": "tea", "sydney": "honey"}
CUT_S, SHOP_S, HEAL_S, LOOK_S = 5, 10, 45, 75  # The timeline, in seconds of virtual time.

app = App("shop")
stock = app.map("stock", int)
carts = EventualMap(app, "carts", AddWinsSet[str])

during: dict[str, tuple[str, list[str]]] = {}
after: dict[str, tuple[str, list[str]]] = {}


async def sleep_until(time_s: float) -> None:
    await asyncio.sleep(time_s - asyncio.get_running_loop().time())


async def customer(node: str) -> None:
    await sleep_until(SHOP_S)
    await carts.update("ada", lambda cart: cart.add(ITEMS[node]))
    try:
        await stock.update("kettle", lambda left: left - 1, default=3)
        sale = "sold"
    except Unavailable, DeadlineExceeded:
        sale = "refused"
    await sleep_until(HEAL_S - 1)
    during[node] = sale, sorted(await carts.get("ada"))
    await sleep_until(LOOK_S)
    after[node] = f"{await stock.get('kettle')} left", sorted(await carts.get("ada"))


@app.lifespan
async def with_a_customer() -> AsyncIterator[None]:
    task = asyncio.create_task(customer(socket.gethostname()))
    yield
    task.cancel()


async def partition(world: World) -> None:
    engine = StandIn(world)
    await engine.start()
    for node in ITEMS:
        await world.start(node, run_node, engine, app)
    await sleep_until(CUT_S)
    world.partition({"engine", "berlin", "paris"}, {"sydney"})
    await sleep_until(HEAL_S)
    world.heal()
    await sleep_until(LOOK_S + 1)


def main() -> None:
    logging.disable()  # Sydney would log each failed attempt to reach the engine.
    run(partition, seed=1)
    for title, seen in (("While sydney is cut off:", during), ("After the partition:", after)):
        print(title)
        for node, (kettle, cart) in sorted(seen.items()):
            print(f"  {node:6}  strong stock: {kettle:7}  eventual cart: {', '.join(cart)}")
    assert during["berlin"] == during["paris"] == ("sold", ["milk", "tea"])
    assert during["sydney"] == ("refused", ["honey"])
    assert after == dict.fromkeys(ITEMS, ("1 left", ["honey", "milk", "tea"]))


if __name__ == "__main__":
    main()
