"""The peer of `features.py` for workflows: DBOS, which runs them in its caller's process."""

import os
from datetime import datetime
from importlib import import_module
from typing import Any

import sqlalchemy as sa

from ._feature_protocol import Case, obey
from ._feature_values import Order, orders

_dbos: Any = import_module("dbos")
_url = os.environ["FEATURE_POSTGRES"]
DBOS = _dbos.DBOS
DBOS(config={"name": "features", "system_database_url": _url, "log_level": "ERROR"})
database = _dbos.SQLAlchemyDatasource.create(_url.replace("postgresql:", "postgresql+psycopg:"))


def workflow[F](function: F) -> F:
    """Declare a workflow, which keeps its type."""
    declared: F = DBOS.workflow()(function)
    return declared


def copy(given: object) -> object:
    return given


def sell(order: Order) -> None:
    insert = sa.text("INSERT INTO sales VALUES (:id, :customer)")
    database.sql_session().execute(insert, {"id": order.id, "customer": order.customer.name})


as_step = DBOS.step()(copy)
as_transaction = database.transaction(sell, isolation_level="READ COMMITTED")


@workflow
def echo(given: object) -> object:
    return given


@workflow
def in_steps(count: int) -> None:
    for order in orders(count):
        as_step(order)


@workflow
def in_children(count: int) -> None:
    for child in [DBOS.start_workflow(echo, order) for order in orders(count)]:
        child.get_result()


@workflow
def in_transactions(count: int) -> None:
    for order in orders(count):
        as_transaction(order)


@workflow
def collect(count: int) -> None:
    for _ in range(count):
        DBOS.recv()


@workflow
def review() -> None:
    DBOS.set_event("answer", len(DBOS.recv()))


@workflow
def publish(count: int) -> None:
    DBOS.set_event("latest", orders(count))


@workflow
def write(count: int) -> None:
    for order in orders(count):
        DBOS.write_stream("written", order)
    DBOS.close_stream("written")


@workflow
def remind(due: datetime, order: Order) -> None:
    pass


def signal(given: list[Order]) -> None:
    run = DBOS.start_workflow(collect, len(given))
    for order in given:
        DBOS.send(run.workflow_id, order)
    run.get_result()


def update(given: list[Order]) -> None:
    """DBOS has no updates, so its workflow answers a message with an event."""
    run = DBOS.start_workflow(review)
    DBOS.send(run.workflow_id, given)
    DBOS.get_event(run.workflow_id, "answer")


def published(count: int) -> object:
    run = DBOS.start_workflow(publish, count)
    run.get_result()
    return run.workflow_id


def stream(count: int) -> None:
    run = DBOS.start_workflow(write, count)
    assert len(list(DBOS.read_stream(run.workflow_id, "written"))) == count


def schedule(given: list[Order]) -> None:
    when = {"schedule": "0 8 1 1 *", "cron_timezone": "Europe/Berlin"}
    for order in given:
        DBOS.create_schedule(schedule_name=str(order.id), workflow_fn=remind, context=order, **when)
    for order in given:
        DBOS.delete_schedule(str(order.id))


CASES = {
    "pass dataclasses": Case(orders, echo),
    "workflow steps": Case(int, in_steps),
    "workflow children": Case(int, in_children),
    "signal a run": Case(orders, signal),
    "update a run": Case(orders, update),
    "query a run": Case(published, lambda run: DBOS.get_event(run, "latest")),
    "write and read an output": Case(int, stream),
    "SQL transactions as steps": Case(int, in_transactions),
    "add and remove schedules": Case(orders, schedule),
}

if __name__ == "__main__":
    with database.engine.begin() as connection:
        connection.execute(sa.text("CREATE TABLE sales (id uuid, customer text)"))
    DBOS.launch()
    obey(CASES)
