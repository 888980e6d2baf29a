"""Ordinary decorators work around a task or a workflow, and a method gets a hint that fits."""

import asyncio
from collections.abc import Callable
from functools import cache, wraps
from typing import Any

import pytest

from coterie import App, Retry, Transaction, step
from coterie.errors import InvalidConfiguration, RemoteError
from coterie.testing import Cluster

type Function = Callable[..., Any]

ONCE = Retry(attempts=1)


def names_its_first(function: Function) -> Function:
    @wraps(function)
    def wrapper(subject, *args, **kwargs):
        return function(subject.upper(), *args, **kwargs)

    return wrapper


def reads_a_keyword(function: Function) -> Function:
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs | {"order": kwargs["order"].upper()})

    return wrapper


def takes_only_positions(function: Function) -> Function:
    @wraps(function)
    def wrapper(*args):
        return function(args[0].upper(), *args[1:])

    return wrapper


def takes_only_names(function: Function) -> Function:
    @wraps(function)
    def wrapper(**kwargs):
        return function(**kwargs | {"order": kwargs["order"].upper()})

    return wrapper


def passes_on(function: Function) -> Function:
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


def stacked(function: Function) -> Function:
    return passes_on(takes_only_names(function))


def refund(order: str, cents: int = 5) -> str:
    return f"{order} {cents}"


async def refund_later(order: str, cents: int = 5) -> str:
    return f"{order} {cents}"


@pytest.mark.parametrize("function", [refund, refund_later])
@pytest.mark.parametrize(
    "decorator", [names_its_first, reads_a_keyword, takes_only_positions, takes_only_names, stacked]
)
async def test_a_wrapper_gets_the_arguments_in_every_way_to_run(
    decorator: Function, function: Function
) -> None:
    app = App("shop")
    task = app.task(retry=ONCE)(decorator(function))

    @app.workflow
    async def both_ways() -> list[str]:
        return [await step(task, "d"), await step(task, order="e")]

    async with Cluster(app, nodes=1):
        assert await both_ways.run() == ["D 5", "E 5"]
        assert await task.run(cents=7, order="a") == "A 7"
        assert await task.local("b") == "B 5"
        batch = await task.map(["c"])
        assert await batch.reduce(str.__add__, "") == "C 5"


async def test_the_names_of_a_wrappers_parameters_may_mean_something_else_in_the_function() -> None:
    app = App("shop")

    def with_session(function: Function) -> Function:
        @wraps(function)
        def wrapper(order, cents=5):
            return function("session", order, cents)

        return wrapper

    @app.task(retry=ONCE)
    @passes_on
    def command(name: str, args: list[str], kwargs: dict[str, int]) -> str:
        return f"{name} {args} {kwargs}"

    @app.task(retry=ONCE)
    @names_its_first
    def mail(to: str, subject: str = "none") -> str:
        return f"{to} {subject}"

    @app.task(retry=ONCE)
    @with_session
    def charge(session: object, order: str, cents: int) -> str:
        return f"{session} {order} {cents}"

    async with Cluster(app, nodes=1):
        assert await command("clear", ["a"], {}) == "clear ['a'] {}"
        assert [await mail("ann", "hi"), await mail("ann")] == ["ANN hi", "ANN none"]
        assert [await charge("a"), await charge("a", 7)] == ["session a 5", "session a 7"]


in_processes = App("in-processes")


@in_processes.task(process=True, retry=ONCE)
@names_its_first
def label(order: str, *, copies: int = 1) -> str:
    return order * copies


@pytest.mark.ci
async def test_a_wrapper_gets_the_arguments_in_a_worker_process() -> None:
    async with Cluster(in_processes, nodes=1, processes=1, lease_s=30):
        assert await label.run(order="a", copies=2) == "AA"
        assert await (await label.map(["c"])).reduce(str.__add__, "") == "C"


async def test_a_wrapper_works_around_a_workflow_a_transaction_and_a_cache() -> None:
    def shouting(function: Function) -> Function:
        @wraps(function)
        async def wrapper(subject, **kwargs):
            return await function(subject.upper(), **kwargs)

        return wrapper

    app = App("shop")
    workflow = app.workflow(shouting(refund_later))
    cached = app.task(cache(refund))

    @app.task(retry=ONCE)
    @shouting
    @app.transactional
    async def book(txn: Transaction, order: str) -> str:
        return order

    async with Cluster(app, nodes=1):
        assert [await each.run("a") for each in (workflow, cached, book)] == ["A 5", "a 5", "A"]


class Session:
    name = "session"


def send(session: Session, address: str) -> str:
    return f"{session.name} {address}"


async def test_a_wrapper_with_a_fixed_signature_supplies_the_other_parameters() -> None:
    @wraps(send)
    def wrapper(address):
        return send(Session(), address)

    app = App("shop")
    task = app.task(retry=ONCE)(wrapper)
    async with Cluster(app, nodes=1):
        assert await task.run("ada") == "session ada"


def test_a_parameter_that_cannot_be_stored_points_to_the_decorator() -> None:
    with pytest.raises(InvalidConfiguration, match="'session'") as raised:
        App("shop").task(passes_on(send))
    assert "If a decorator supplies it" in raised.value.hint


def test_a_wrapper_that_cannot_take_the_arguments_is_refused_at_the_declaration() -> None:
    @wraps(refund)
    def wrapper(request, response, user):
        raise NotImplementedError

    with pytest.raises(InvalidConfiguration, match=r"takes \(request, response, user\).*\(order, cents\)"):
        App("shop").task(wrapper)


async def test_a_wrapper_that_starts_a_loop_is_named_but_a_plain_task_may_start_one() -> None:
    def blocking(order: str) -> str:
        coroutine = refund_later(order)
        try:
            return asyncio.run(coroutine)
        finally:
            coroutine.close()

    app = App("shop")
    plain = app.task(passes_on(blocking))
    wrapped = app.task(retry=ONCE)(wraps(refund_later)(lambda order, cents: blocking(order)))
    async with Cluster(app, nodes=1):
        assert await plain.run("a") == "a 5"
        with pytest.raises((InvalidConfiguration, RemoteError), match="remove the decorator"):
            await wrapped.run("a")


class Mailer:
    def method(self, address: str) -> str:
        return address

    @classmethod
    def of_the_class(cls, address: str) -> str:
        return address

    @staticmethod
    @names_its_first
    def static(address: str) -> str:
        return address


@pytest.mark.parametrize(
    "function", [Mailer.method, Mailer.of_the_class.__func__, vars(Mailer)["of_the_class"]]
)
def test_a_method_is_told_to_become_a_function(function: Any) -> None:
    with pytest.raises(InvalidConfiguration, match="@staticmethod"):
        App("shop").task(function)


async def test_static_and_bound_methods_are_tasks() -> None:
    app = App("shop")
    tasks = [app.task(each) for each in (vars(Mailer)["static"], Mailer.of_the_class, Mailer().method)]
    async with Cluster(app, nodes=1):
        assert [await task.run("a") for task in tasks] == ["A", "a", "a"]
