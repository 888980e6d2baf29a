"""The caller of `features.py` that uses `.sync`. Concurrent callers are threads."""

from concurrent.futures import ThreadPoolExecutor

from coterie import Task

from . import _feature_app as parts
from . import _feature_runs as runs
from ._feature_async import published
from ._feature_models import report
from ._feature_protocol import Case, obey
from ._feature_runs import app
from ._feature_table import SCALE
from ._feature_values import Dicts, Order, dicts, orders, rotated

threads = ThreadPoolExecutor(SCALE)


def start_in_a_transaction(given: Dicts) -> None:
    with parts.sessions.begin() as session:
        parts.db.start(session, runs.take_dicts, given)


def mapped(task: Task[[Order], None], given: list[Order]) -> None:
    assert list(task.sync.map(given).results()) == [None] * len(given)


def signal(given: list[Order]) -> None:
    run = runs.collect.sync.start(len(given))
    for order in given:
        run.signal(runs.ordered, order)
    run.result()


def stream(count: int) -> None:
    assert len(list(runs.write.sync.start(count).read(runs.written))) == count


def schedule(given: list[Order]) -> None:
    for order in given:
        runs.reminders.sync.add(str(order.id), order, cron="0 8 1 1 *", tz="Europe/Berlin")
    for order in given:
        runs.reminders.sync.remove(str(order.id))


def scan(keys: list[str]) -> None:
    assert len(list(parts.archive.sync.scan(f"{len(keys)}/"))) == len(keys)


def lock(_contender: int) -> None:
    with app.sync.lock("stock"):
        pass


fill_basket = app.sync(parts.fill_basket)
fill_archive = app.sync(parts.fill_archive)
fill_tags = app.sync(parts.fill_tags)
keep = app.sync(runs.keep)

CASES = {
    "await results": Case(range, lambda numbers: list(threads.map(runs.echo_number.sync, numbers))),
    "pass dicts": Case(dicts, runs.echo_dicts.sync),
    "pass dataclasses": Case(orders, runs.echo_orders.sync),
    "pass pydantic models": Case(report, parts.echo_report.sync),
    "start": Case(dicts, runs.take_dicts.sync.start),
    "start_many": Case(orders, lambda given: runs.take_order.sync.start_many(zip(given), id=runs.new_id)),
    "start in a transaction": Case(dicts, start_in_a_transaction),
    "map an async task": Case(orders, lambda given: mapped(runs.take_order, given)),
    "map a plain task": Case(orders, lambda given: mapped(runs.take_order_plainly, given)),
    "workflow steps": Case(int, runs.in_steps.sync),
    "workflow children": Case(int, runs.in_children.sync),
    "signal a run": Case(orders, signal),
    "update a run": Case(orders, lambda given: runs.review.sync.start().update(runs.revise, given)),
    "query a run": Case(app.sync(published), lambda run: run.query(runs.latest)),
    "write and read an output": Case(int, stream),
    "SQL transactions as steps": Case(int, parts.in_transactions.sync),
    "add and remove schedules": Case(orders, schedule),
    "strong map, get": Case(fill_basket, parts.baskets.sync.get),
    "strong map, put": Case(orders, lambda given: parts.baskets.sync.put("new", given)),
    "strong map, update": Case(fill_basket, lambda key: parts.baskets.sync.update(key, rotated, default=[])),
    "strong map, scan": Case(fill_archive, scan),
    "strong map, transaction": Case(fill_archive, parts.bundle.sync),
    "take a lock": Case(range, lambda contenders: list(threads.map(lock, contenders))),
    "topic, publish": Case(orders, parts.unread.sync.publish),
    "topic, publish and consume": Case(orders, parts.consumed.sync.publish_many),
    "fold into a view": Case(orders, parts.folded.sync.publish_many),
    "call a service": Case(orders, app.sync(parts.mirror.echo)),
    "change an actor": Case(app.sync(parts.fill_cart), lambda cart: cart.sync.rotate()),
    "eventual map, update": Case(fill_tags, lambda key: parts.tags.sync.update(key, parts.tag, durable=True)),
    "eventual map, get": Case(fill_tags, parts.tags.sync.get),
    "find runs": Case(keep, lambda task: app.runs(task=task).sync.find(limit=1000)),
    "count runs": Case(keep, lambda task: app.runs(task=task).sync.count()),
}

if __name__ == "__main__":
    obey(CASES)
