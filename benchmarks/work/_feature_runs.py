"""The app of `features.py`, with the tasks and workflows that need no other library.

The commands take this module as their target, so that they import no more than a small program would.
`_feature_app.py` declares the rest.
"""

from uuid import uuid4

from coterie import App, gather, receive, step

from ._feature_protocol import finish
from ._feature_table import FEATURES, QUICK_SCALE, SCALE
from ._feature_values import Dicts, Order, orders

app = App("features")
ordered = app.signal("ordered", Order)
revise = app.update("revise", list[Order], answer=int)
latest = app.query("latest", list[Order])
written = app.output("written", Order)


@app.task
async def echo_number(number: int) -> int:
    return number


@app.task
async def echo_dicts(given: Dicts) -> Dicts:
    return given


@app.task
async def echo_orders(given: list[Order]) -> list[Order]:
    return given


@app.task
async def take_dicts(given: Dicts) -> None:
    finish()


@app.task
async def take_order(order: Order) -> None:
    finish()


@app.task
def take_order_plainly(order: Order) -> None:
    finish()


@app.task
async def echo_order(order: Order) -> Order:
    return order


async def copy(order: Order) -> Order:
    return order


@app.workflow
async def in_steps(count: int) -> None:
    for order in orders(count):
        await step(copy, order)


@app.workflow
async def in_children(count: int) -> None:
    await gather(step(echo_order, order) for order in orders(count))


@app.workflow
async def collect(count: int) -> None:
    for _ in range(count):
        await receive(ordered)


@app.workflow
async def review() -> None:
    request = await receive(revise)
    await request.answer(len(request.value))


@app.workflow
async def publish(count: int) -> None:
    latest.set(orders(count))


@app.task
async def write(count: int) -> None:
    for order in orders(count):
        await written.write(order)


@app.workflow
async def remind(order: Order) -> None:
    pass


reminders = app.schedules(remind)
[_FINDING] = (each for each in FEATURES if each.name == "find runs")
_KEPT = {_FINDING.small * scale: app.task(name=f"kept_{scale}")(copy) for scale in (1, QUICK_SCALE, SCALE)}
"""The tasks whose runs are found and counted, by their number of runs."""


def new_id(_order: Order) -> str:
    """Return the id of a new run."""
    return str(uuid4())


async def start_later(count: int) -> None:
    """Store so many runs, which do not begin during the benchmark."""
    await take_order.start_many(zip(orders(count)), id=new_id, after_s=86_400)


async def keep(count: int) -> str:
    """Return the name of a task that has exactly so many runs, all of which are done."""
    task = _KEPT[count]
    if not await task.find(limit=1):
        for run in await task.start_many(zip(orders(count)), id=new_id):
            await run.result()
    return task.name
