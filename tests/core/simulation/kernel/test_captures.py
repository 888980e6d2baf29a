"""`once` takes no item for another, whatever it is made of; and no client makes it diverge."""

from __future__ import annotations

import asyncio
import csv
import hashlib
import io
import itertools
import logging
import random
import re
import socket
import sqlite3
import threading
import time
import weakref
from array import array
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable
from contextlib import closing, nullcontext
from email.mime.text import MIMEText
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakSet
from xml.etree.ElementTree import XML, Element

import httpx
import pytest
from sqlalchemy import column, select, table
from virtual import virtual

from coterie import App, Retry, once, sleep, step
from coterie.errors import Parked
from coterie.testing import Cluster

pytestmark = pytest.mark.exhaustive

if TYPE_CHECKING:
    from ssl import SSLContext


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


def parse(letter: str) -> int:
    return ord(letter)


class Upload:
    """It looks like a client, too."""

    def __init__(self, content: object = None, letter: str = "-") -> None:
        self.content, self._size, self.kind = content, parse(letter), "upload"
        self.parts, self.number, self.owner = deque[object](), 0, None
        self.serial, self.sent = next(BEGINNINGS), 0
        self._expires = time.monotonic_ns() + len(letter)

    def add(self, part: object) -> Upload:
        self.parts.append(part)
        self.sent += 1
        return self

    def choose(self, letter: str) -> Upload:
        self.number = parse(letter)
        return self

    def close(self) -> None: ...


class Parcel:
    def __init__(self, letter: str) -> None:
        self.kind, self._number = "parcel", parse(letter)


class Key(NamedTuple):
    name: str
    context: SSLContext | None = None


def owned_by(letter: str) -> Upload:
    upload = Upload()
    vars(upload)["owner"] = ord(letter)
    return upload


ITEMS: dict[str, Callable[[str], object]] = {
    "a ticket": Ticket,
    "an upload of a dict": lambda name: Upload({"to": name}),
    "an upload of an object": lambda name: Upload(Order(name)),
    "an upload with a parsed number": lambda name: Upload(letter=name),
    "an upload that is added to": lambda name: Upload().add(name),
    "an upload with a setter": lambda name: Upload().choose(name),
    "an upload that is filled in": owned_by,
    "an upload in an object": lambda name: SimpleNamespace(kind="job", upload=Upload({"to": name})),
    "an upload of a type for checkers": lambda name: Upload([Key(name)]),
    "a response": lambda name: httpx.Response(200, content=name),
    "a private parsed number": Parcel,
    "deep within": lambda name: Private(Private(Private(Private(name)))),  # type: ignore[arg-type]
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
    "a tree": lambda name: XML(f"<order><lines><line>{name}</line></lines></order>"),
    "a client with a cookie": lambda name: httpx.AsyncClient(cookies={"user": name}, verify=False),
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


@pytest.mark.parametrize("again", ["a", "b"])
@pytest.mark.parametrize("make", [io.StringIO, str], ids=lambda each: each.__name__)
@virtual
async def test_a_method_in_c_is_known_by_its_object(make: type, again: str) -> None:
    attempts, method = iter(["a", again]), "upper" if make is str else "read"

    async def code(fail: Callable[[], None]) -> None:
        await once(random.Random().random)
        await once(deque([next(BEGINNINGS)]).pop)
        assert (await once(getattr(make(name := next(attempts)), method))).lower() == name
        fail()

    with nullcontext() if again == "a" else pytest.raises(Parked, match="with other values"):
        await attempted_twice(code)


class Connection:
    """What it hears from its server differs in each attempt."""

    def __init__(self, link: socket.socket) -> None:
        self._link, self._greeting = link, b""

    def hear(self, greeting: bytes) -> None:
        self._greeting = greeting

    def close(self) -> None:
        self._link.close()


@virtual
async def test_neither_what_a_connection_has_received_counts_nor_its_plumbing() -> None:
    async def code(fail: Callable[[], None]) -> None:
        thread = threading.Thread(args=[next(BEGINNINGS)])
        with closing(Connection(socket.socket())) as connection:
            connection.hear(b"%d" % next(BEGINNINGS))
            await using((connection, Upload(thread)))()
        fail()

    await attempted_twice(code)


@virtual
async def test_a_function_may_close_its_buffer_and_hold_a_dead_proxy() -> None:
    async def code(fail: Callable[[], None]) -> None:
        await once(io.StringIO("a").close)
        await using(Wrapped(weakref.proxy(Private("gone"))))()
        fail()

    await attempted_twice(code)


def cursor_of(name: str) -> sqlite3.Cursor:
    with closing(sqlite3.connect(":memory:")) as database:
        return database.execute("select ?", [name])


HIDDEN: dict[str, Callable[[str], object]] = {
    "a hash": lambda name: hashlib.sha256(name.encode()),
    "a generator": lambda name: (each for each in name),
    "a reader": lambda name: csv.DictReader(io.StringIO(name)),
    "a cursor with rows": cursor_of,
    "a future": lambda name: asyncio.ensure_future(asyncio.sleep(0, name)),
}


@pytest.mark.parametrize("make", HIDDEN.values(), ids=HIDDEN)
@virtual
async def test_items_that_show_nothing_are_refused_at_the_first_attempt(
    make: Callable[[str], object],
) -> None:
    async def code(_fail: Callable[[], None]) -> None:
        for name in "ab":
            await using(make(name))()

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


@pytest.mark.parametrize("order", ["cw", "wc", "cwc", "wcw"])
@virtual
async def test_nor_what_it_does_to_a_client_that_another_object_holds(order: str) -> None:
    async def code(fail: Callable[[], None]) -> None:
        client = httpx.AsyncClient(verify=False)
        wrapper = Upload(client)
        uses = {
            "c": lambda: client.headers.update({"request": str(next(BEGINNINGS))}),
            "w": lambda: getattr(wrapper.content, "headers", {}).update({"request": str(next(BEGINNINGS))}),
        }
        for each in order:
            await once(uses[each])
        fail()

    await attempted_twice(code)


@pytest.mark.parametrize("again", ["abc", "ac"])
@virtual
async def test_but_what_the_code_does_to_such_a_client_counts(again: str) -> None:
    attempts = iter(["ab", again])

    async def code(fail: Callable[[], None]) -> None:
        wrapper = Upload(client := httpx.AsyncClient(verify=False))
        for name in next(attempts):
            client.headers["tenant"] = name
            await using(wrapper)()
        fail()

    with nullcontext() if again == "abc" else pytest.raises(Parked, match="with other values"):
        await attempted_twice(code)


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


progress = SimpleNamespace()
current: object = None


def show(item: object) -> None:
    progress.shown = item


async def note_in_an_attribute(item: object) -> None:
    progress.current = item
    await using(item)()


async def note_in_a_global(item: object) -> None:
    global current  # noqa: PLW0603 - it is what is tested
    current = item
    await using(item)()


async def note_by_a_setter(item: object) -> None:
    show(item)
    await using(item)()


class Tracker:
    def begin(self, item: object) -> None:
        self.item = item


tracker = Tracker()


async def note_by_a_method(item: object) -> None:
    tracker.begin(item)
    await using(item)()


@pytest.mark.parametrize("again", ["abc", "bc", "ac"])
@pytest.mark.parametrize("make", [Private, lambda name: {"to": name}], ids=["object", "dict"])
@pytest.mark.parametrize("note", [note_in_an_attribute, note_in_a_global, note_by_a_setter, note_by_a_method])
@virtual
async def test_an_item_stays_one_if_the_code_notes_it_in_a_global(
    note: Callable[[object], Awaitable[None]], make: Callable[[str], object], again: str
) -> None:
    attempts = iter(["ab", again])

    async def code(fail: Callable[[], None]) -> None:
        for name in next(attempts):
            await note(make(name))
        fail()

    with nullcontext() if again == "abc" else pytest.raises(Parked, match="with other values"):
        await attempted_twice(code)


@virtual
async def test_the_code_may_make_a_global_cache_and_use_its_name_elsewhere() -> None:
    progress.cache, progress.totals = None, {}

    async def code(fail: Callable[[], None]) -> None:
        if progress.cache is None:
            progress.cache = {}
        report, cache, totals = SimpleNamespace(), progress.cache, progress.totals
        report.totals = "none yet"
        await once(lambda: cache.setdefault("rate", totals.setdefault("paid", 1)))
        fail()

    await attempted_twice(code)


@virtual
async def test_the_cookies_of_a_client_do_not_count() -> None:
    def answer(_request: httpx.Request) -> httpx.Response:
        return httpx.Response(200, headers={"set-cookie": f"session={next(BEGINNINGS)}"})

    async def code(fail: Callable[[], None]) -> None:
        async with httpx.AsyncClient(transport=httpx.MockTransport(answer)) as client:
            await client.get("https://bank.test/login")
            await using(client)()
        fail()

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
