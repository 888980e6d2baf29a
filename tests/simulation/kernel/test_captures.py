"""`once` takes no item for another, whatever it is made of; and no client makes it diverge."""

from __future__ import annotations

import asyncio
import hashlib
import io
import itertools
import logging
import re
import sqlite3
from array import array
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable
from contextlib import closing
from email.mime.text import MIMEText
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from weakref import WeakSet
from xml.etree.ElementTree import Element

import httpx
import pytest
from sqlalchemy import column, select, table
from virtual import virtual

from coterie import App, Retry, once, sleep, step
from coterie.errors import Parked
from coterie.testing import Cluster


class Private:
    def __init__(self, name: str) -> None:
        self.status, self._name = "open", name


class Wrapped:
    def __init__(self, held: object) -> None:
        self.is_paid, self._inner = False, held


class Order:
    def __init__(self, name: str) -> None:
        self.status, self.lines, self.customer = "open", [{"of": name}], self


def row_of(name: str) -> sqlite3.Row:
    with closing(sqlite3.connect(":memory:")) as database:
        database.row_factory = sqlite3.Row
        row: sqlite3.Row = database.execute("select ?", [name]).fetchone()
        return row


class Ticket:
    """It looks like a client, and its number like a counter."""

    def __init__(self, letter: str) -> None:
        self._number, self.kind, self.serial = ord(letter), "ticket", next(BEGINNINGS)

    def close(self) -> None: ...


ITEMS: dict[str, Callable[[str], object]] = {
    "a ticket": Ticket,
    "a client of one host": lambda name: httpx.AsyncClient(base_url=f"https://{name}.test", verify=False),
    "in a callback": lambda name: Wrapped(lambda: name),
    "in a list of callbacks": lambda name: [Ticket(name).close],
    "a table": table,
    "a query": lambda name: select(column("id")).where(column("name") == name),
    "a flag": lambda name: name == "a",
    "private": Private,
    "nested data": Order,
    "nested object": lambda name: SimpleNamespace(status="open", customer=Private(name)),
    "wrapped thrice": lambda name: Wrapped(Wrapped(Wrapped(Private(name)))),
    "in a dict": lambda name: {"status": "open", "order": Order(name)},
    "in a set": lambda name: {Private(name)},
    "in a long list": lambda name: [Private(name if n == 100 else "") for n in range(200)],
    "deque": lambda name: deque([name]),
    "path": Path,
    "buffer": io.StringIO,
    "row": row_of,
    "element": Element,
    "mail": MIMEText,
    "match": lambda name: re.match(".", name),
    "array": lambda name: array("b", name.encode()),
}


async def attempted_twice(code: Callable[[Callable[[], None]], Awaitable[None]]) -> None:
    """Run `code` as a step. It is given a function that fails the first time."""
    app, calls = App("captures"), itertools.count()

    def fail() -> None:
        if not next(calls):
            raise ConnectionError("only this once")

    async def attempt() -> None:
        await code(fail)

    @app.workflow
    async def work() -> None:
        await step(attempt, retry=Retry(attempts=2))

    async with Cluster(app, nodes=1):
        await work()


def using(item: object) -> Callable[[], Awaitable[None]]:
    async def use() -> None:
        await once(lambda: item is None)

    return use


@pytest.mark.parametrize("where", ["the code", "a task", "a closure"])
@pytest.mark.parametrize("make", ITEMS.values(), ids=ITEMS)
@pytest.mark.parametrize("names", ["aa", "ab"])
@virtual
async def test_an_item_is_known_by_what_it_holds(
    make: Callable[[str], object], where: str, names: str
) -> None:
    attempts = iter(names)

    async def use(item: object) -> None:
        await once(lambda: item is None)

    async def code(fail: Callable[[], None]) -> None:
        item = make(next(attempts))
        await (
            asyncio.gather(use(item))
            if where == "a task"
            else using(item)()
            if where == "a closure"
            else use(item)
        )
        fail()

    if names == "aa":
        await attempted_twice(code)
    else:
        with pytest.raises(Parked, match="with other values"):
            await attempted_twice(code)


@pytest.mark.parametrize("in_task", [False, True])
@pytest.mark.parametrize("kind", ["dict", "list", "long list", "object"])
@pytest.mark.parametrize("again", ["abc", "acb"])
@virtual
async def test_an_item_may_be_changed_in_place(kind: str, again: str, in_task: bool) -> None:
    attempts, sent = iter(["abc", again]), list[str]()

    async def code(fail: Callable[[], None]) -> None:
        request: Any = {"dict": {}, "object": Private("")}.get(kind, [])
        for number, name in enumerate(next(attempts)):
            if kind == "dict":
                request["id"] = name
            elif kind == "object":
                request.status = name
            else:
                request[:] = name * (1 if kind == "list" else 1000)
            sending = once(lambda: sent.append(str(request)))
            await (asyncio.create_task(sending) if in_task else sending)
            if number == 1:
                fail()

    if again == "abc":
        await attempted_twice(code)
        assert len(sent) == 3
    else:
        with pytest.raises(Parked, match="with other values"):
            await attempted_twice(code)


@virtual
async def test_items_that_show_nothing_are_refused_at_the_first_attempt() -> None:
    async def code(_fail: Callable[[], None]) -> None:
        for content in (b"a", b"b"):
            await using(hashlib.sha256(content))()

    with pytest.raises(Exception, match=r"cannot be told from\s+an earlier one"):
        await attempted_twice(code)


class Gateway:
    def __init__(self) -> None:
        self.url, self.log, self.http = (
            "https://bank.test",
            logging.getLogger("bank"),
            httpx.AsyncClient(verify=False),
        )
        self.sent: list[int] = []
        self._began = next(BEGINNINGS)

    async def pay(self, amount: int = 0) -> None:
        self.sent.append(amount)
        logging.getLogger(f"bank.{self._began}")
        await asyncio.sleep(amount)


BEGINNINGS = itertools.count()


@pytest.mark.parametrize("together", [False, True])
@virtual
async def test_what_a_function_does_to_its_client_or_its_cache_does_not_count(together: bool) -> None:
    paid: list[int] = []

    async def code(fail: Callable[[], None]) -> None:
        gateway, cache = Gateway(), dict[int, int]()

        async def pay(amount: int) -> None:
            await once(lambda: gateway.pay(amount))
            await once(lambda: paid.append(cache.setdefault(amount, amount)))

        if together:
            await asyncio.gather(*map(pay, (3, 1, 2)))
        else:
            for amount in (3, 1, 2):
                await pay(amount)
        fail()

    await attempted_twice(code)
    assert sorted(paid) == [1, 2, 3]


@virtual
async def test_nor_does_a_flag_that_a_function_sets() -> None:
    async def code(fail: Callable[[], None]) -> None:
        is_connected = False

        def connect() -> None:
            nonlocal is_connected
            is_connected = True

        async def ask() -> None:
            assert await once(lambda: is_connected)

        await once(connect)
        await asyncio.gather(ask())
        fail()

    await attempted_twice(code)


class Lazy:
    """A proxy that loads its object when it is asked for its class, as those of Django do."""

    @property  # type: ignore[misc] # it cannot be set
    def __class__(self) -> type:  # type: ignore[override]
        raise AssertionError("it was loaded")


@virtual
async def test_looking_at_an_item_neither_changes_nor_loads_anything() -> None:
    totals = defaultdict[str, int](int)

    async def code(_fail: Callable[[], None]) -> None:
        await using(Private(totals))()  # type: ignore[arg-type]
        await using(SimpleNamespace(name="a", _request=SimpleNamespace(user=Lazy())))()

    await attempted_twice(code)
    assert not totals


@cache
def the_gateway() -> Gateway:
    return Gateway()


@virtual
async def test_a_client_that_is_made_on_demand_outlives_the_code() -> None:
    async def code(fail: Callable[[], None]) -> None:
        await once(int)
        await once(the_gateway().pay)
        fail()

    the_gateway.cache_clear()
    await attempted_twice(code)


a, b = Gateway(), Gateway()
east, west = SimpleNamespace(gateway=Gateway()), SimpleNamespace(gateway=Gateway())
EAST, WEST = {"rate": 1}, {"rate": 1}
LAMBDAS = [lambda: "a", lambda: "b"]
HANDLERS = {name: using(Gateway()) for name in "ab"}
LASTING: dict[str, tuple[object, object]] = {
    "globals": (a, b),
    "attributes": (east.gateway, west.gateway),
    "settings": (EAST, WEST),
    "functions": (row_of, using),
    "lambdas of a table": (LAMBDAS[0], LAMBDAS[1]),
    "closures of a table": (HANDLERS["a"], HANDLERS["b"]),
    "those in an object": (SimpleNamespace(run=HANDLERS["a"]), SimpleNamespace(run=HANDLERS["b"])),
    "classes": (Private, Order),
    "modules": (re, io),
    "methods": (a.pay, b.pay),
    "methods of one object": (a.log.info, a.log.error),
    "methods in C": (EAST.copy, WEST.copy),
    "in an object": (Wrapped(a), Wrapped(b)),
    "in a callback": (Wrapped(a.pay), Wrapped(b.pay)),
    "in a tuple": ((1, a), (1, b)),
    "in a dict": ({"via": a}, {"via": b}),
}


@pytest.mark.parametrize("again", ["ab", "ba", "b"])
@pytest.mark.parametrize("kind", LASTING)
@virtual
async def test_what_outlives_the_code_is_known_by_its_variable(kind: str, again: str) -> None:
    attempts = iter(["ab", again])

    async def code(fail: Callable[[], None]) -> None:
        for name in next(attempts):
            item = LASTING[kind]["ab".index(name)]
            await using(item)()
            await once(a.pay)  # The client changes.
            fail()

    if again == "ab":
        await attempted_twice(code)
    else:
        with pytest.raises(Parked, match=r"for \S+( \S+)?, and not for"):
            await attempted_twice(code)


@pytest.mark.parametrize("change", ["renamed", "replaced", "another name too"])
@virtual
async def test_a_deployment_may_change_a_global(change: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(globals(), "bank", Gateway())
    clients = list[Gateway]()
    attempts = iter(["bank", "renamed" if change == "renamed" else "bank"])

    async def code(fail: Callable[[], None]) -> None:
        clients.append(globals()[next(attempts)])
        await once(clients[-1].pay)
        if change == "replaced":
            monkeypatch.setitem(globals(), "bank", Gateway())
        else:
            monkeypatch.setitem(globals(), "renamed", clients[0])
        if change == "renamed":
            monkeypatch.delitem(globals(), "bank", raising=False)
        fail()

    await attempted_twice(code)
    assert sum(len(each.sent) for each in set(clients)) == 1


@virtual
async def test_lambdas_differ_by_their_constants() -> None:
    versions = iter([lambda: len("USD"), lambda: len("GBP")])

    async def code(fail: Callable[[], None]) -> None:
        await once(next(versions))
        fail()

    with pytest.raises(Parked, match="with other values"):
        await attempted_twice(code)


@virtual
async def test_items_are_not_kept_until_the_code_ends() -> None:
    async def code(_fail: Callable[[], None]) -> None:
        alive = WeakSet[Private]()
        for item in map(Private, "abcdefghijklmnopqrstuvwxyz"):
            alive.add(item)
            await using(item)()
        assert len(alive) < 10

    await attempted_twice(code)


class Invoice:
    def __init__(self, name: str) -> None:
        self._name, self.reminders = name, 0

    async def remind(self) -> None:
        self.reminders += 1


@pytest.mark.parametrize("later", "ab")
@virtual
async def test_a_step_that_is_a_method_is_known_by_what_its_object_was_made_with(later: str) -> None:
    app, names, invoices = App("methods"), ["a"], {name: Invoice(name) for name in "ab"}

    @app.workflow
    async def work() -> None:
        await step(invoices[names[0]].remind)
        await sleep(400)

    async with Cluster(app, nodes=1):
        run = await work.start()
        await asyncio.sleep(200)
        names[0] = later
        if later == "a":
            await run.result()
        else:
            with pytest.raises(Parked, match="had other arguments"):
                await run.result()
