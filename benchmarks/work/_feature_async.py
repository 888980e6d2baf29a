"""The caller of `features.py` that awaits Coterie's handles."""

import asyncio

from coterie import Handle, Task

from .._harness import loop_factory
from . import _feature_app as parts
from . import _feature_runs as runs
from ._feature_models import report
from ._feature_protocol import Case, obey_async
from ._feature_runs import app
from ._feature_values import Dicts, Order, dicts, orders, rotated


async def start_in_a_transaction(given: Dicts) -> None:
    async with parts.async_sessions.begin() as session:
        await parts.async_db.start(session, runs.take_dicts, given)


async def mapped(task: Task[[Order], None], given: list[Order]) -> None:
    batch = await task.map(given)
    assert [each async for each in batch.results()] == [None] * len(given)


async def signal(given: list[Order]) -> None:
    run = await runs.collect.start(len(given))
    for order in given:
        await run.signal(runs.ordered, order)
    await run.result()


async def update(given: list[Order]) -> None:
    run = await runs.review.start()
    await run.update(runs.revise, given)


async def published(count: int) -> Handle[None]:
    run = await runs.publish.start(count)
    await run.result()
    return run


async def stream(count: int) -> None:
    run = await runs.write.start(count)
    assert len([item async for item in run.read(runs.written)]) == count


async def schedule(given: list[Order]) -> None:
    for order in given:
        await runs.reminders.add(str(order.id), order, cron="0 8 1 1 *", tz="Europe/Berlin")
    for order in given:
        await runs.reminders.remove(str(order.id))


async def scan(keys: list[str]) -> None:
    assert len([item async for item in parts.archive.scan(f"{len(keys)}/")]) == len(keys)


async def lock() -> None:
    async with app.lock("stock"):
        pass


CASES = {
    "await results": Case(range, lambda numbers: asyncio.gather(*map(runs.echo_number, numbers))),
    "pass dicts": Case(dicts, runs.echo_dicts),
    "pass dataclasses": Case(orders, runs.echo_orders),
    "pass pydantic models": Case(report, parts.echo_report),
    "start": Case(dicts, runs.take_dicts.start),
    "start_many": Case(orders, lambda given: runs.take_order.start_many(zip(given), id=runs.new_id)),
    "start in a transaction": Case(dicts, start_in_a_transaction),
    "map an async task": Case(orders, lambda given: mapped(runs.take_order, given)),
    "map a plain task": Case(orders, lambda given: mapped(runs.take_order_plainly, given)),
    "workflow steps": Case(int, runs.in_steps),
    "workflow children": Case(int, runs.in_children),
    "signal a run": Case(orders, signal),
    "update a run": Case(orders, update),
    "query a run": Case(published, lambda run: run.query(runs.latest)),
    "write and read an output": Case(int, stream),
    "SQL transactions as steps": Case(int, parts.in_transactions),
    "add and remove schedules": Case(orders, schedule),
    "strong map, get": Case(parts.fill_basket, parts.baskets.get),
    "strong map, put": Case(orders, lambda given: parts.baskets.put("new", given)),
    "strong map, update": Case(parts.fill_basket, lambda key: parts.baskets.update(key, rotated, default=[])),
    "strong map, scan": Case(parts.fill_archive, scan),
    "strong map, transaction": Case(parts.fill_archive, parts.bundle),
    "take a lock": Case(range, lambda contenders: asyncio.gather(*(lock() for _ in contenders))),
    "topic, publish": Case(orders, parts.unread.publish),
    "topic, publish and consume": Case(orders, parts.consumed.publish_many),
    "fold into a view": Case(orders, parts.folded.publish_many),
    "call a service": Case(orders, parts.mirror.echo),
    "change an actor": Case(parts.fill_cart, lambda cart: cart.rotate()),
    "eventual map, update": Case(
        parts.fill_tags, lambda key: parts.tags.update(key, parts.tag, durable=True)
    ),
    "eventual map, get": Case(parts.fill_tags, parts.tags.get),
    "find runs": Case(runs.keep, lambda task: app.runs(task=task).find(limit=1000)),
    "count runs": Case(runs.keep, lambda task: app.runs(task=task).count()),
}


async def call() -> None:
    async with app.connect():
        await obey_async(CASES)


if __name__ == "__main__":
    asyncio.run(call(), loop_factory=loop_factory)
