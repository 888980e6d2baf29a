"""A replay takes no item for another when a step is bound to it, and no client parks a run."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from runpy import run_path
from typing import Any
from uuid import uuid4

import httpx
import pytest
from payload_codecs import Encrypting
from sqlalchemy.orm import DeclarativeBase, Mapped, make_transient_to_detached, mapped_column
from virtual import FaultyCluster, simulate, virtual

from coterie import App, Workflow, first, gather, sleep, step
from coterie.errors import Parked

pytestmark = pytest.mark.exhaustive

app = App("lookalikes")
names: list[str] = []
"""What the bodies read outside of a step, as they might iterate over a set."""
sent: list[str] = []
HOSTS = ["a setting that changes"]


class Sender:
    name: Any

    async def send(self) -> None:
        sent.append(self.name)
        await asyncio.sleep(10)

    async def unsend(self) -> None:
        sent.append(f"not {self.name}")

    __call__ = send


class Table(DeclarativeBase):
    pass


class Row(Sender, Table):
    __tablename__ = "row"
    name: Mapped[str] = mapped_column(primary_key=True)


class Loose(Sender):
    def __init__(self, **fields: str) -> None:
        vars(self).update(fields)


class Renaming(Sender):
    def __init__(self, to: str) -> None:
        self.name, self.connection = to, object()


def parse(text: str) -> str:
    return text.strip()


class Parsing(Sender):
    """Its name might as well be a token that it has fetched."""

    def __init__(self, to: str) -> None:
        self.name, self.connection = parse(to), object()


class Ticket(Sender):
    """It looks like a client, and its number like a counter."""

    def __init__(self, letter: str) -> None:
        number = ord(letter)
        self.__number, self.kind = number, "ticket"

    @property
    def name(self) -> str:
        return chr(self.__number)

    def close(self) -> None: ...


class Blank(Sender):
    def __init__(self) -> None:
        self.name, self.connection = None, object()


def filled_in(name: str) -> Blank:
    blank = Blank()
    blank.name = name
    return blank


class Holding(Sender):
    def __init__(self, order: dict[str, str]) -> None:
        self.order, self.connection = order, object()

    @property
    def name(self) -> str:
        return self.order["to"]


class Addressed(Sender):
    """It takes its name from an object, and makes up an id."""

    def __init__(self, customer: Sender) -> None:
        self.name, self._id, self.connection = customer.name, uuid4(), object()


class Logging(Holding):
    def __init__(self, order: dict[str, str], log: logging.Logger) -> None:
        super().__init__(order)
        self._log = log


class Tenant(Sender):
    def __init__(self, tenant: str) -> None:
        self._http = httpx.AsyncClient(headers={"tenant": tenant}, verify=False)

    @property
    def name(self) -> str:
        return self._http.headers["tenant"]

    def close(self) -> None: ...


class Batch(Sender):
    def __init__(self) -> None:
        self.names, self.connection = list[str](), object()

    @property
    def name(self) -> str:
        return self.names[-1]

    def add(self, name: str) -> Batch:
        self.names.append(name)
        return self

    def close(self) -> None: ...


class Through(Sender):
    def __init__(self, client: Sender) -> None:
        self.client = client

    @property
    def name(self) -> object:
        return self.client.name


@dataclass
class Job(Through):
    client: Sender


class Client(Renaming):
    """It changes with use."""

    def __init__(self, to: str) -> None:
        super().__init__(to)
        self.token, self.expires = uuid4().hex, time.time() + len(to)
        self.headers, self.url = {"host": to}, f"{HOSTS[-1]}/{to}"
        HOSTS.append(uuid4().hex)

    async def send(self) -> None:
        self.token = uuid4().hex
        self.headers["request"] = uuid4().hex
        await super().send()

    __call__ = send


a, b = map(Client, "ab")
region = Loose()
vars(region).update(zip("ab", map(Client, "ab"), strict=True))
POOL = {"any": [Client("a")]}
ORDERS, PARSED = [{"to": name} for name in "ab"], {name: Parsing(name) for name in "ab"}


def stored_row(name: str) -> Row:
    make_transient_to_detached(row := Row(name=name))
    return row


ITEMS: dict[str, Callable[[str], Sender]] = {
    "a stored row": stored_row,
    "a new row": lambda name: Row(name=name),
    "any keywords": lambda name: Loose(name=name),
    "another field": Renaming,
    "a parsed field": Parsing,
    "a private number": Ticket,
    "filled in": filled_in,
    "data within": lambda name: Holding({"to": name}),
    "a field of an object": lambda name: Addressed(Renaming(name)),
    "an object within": lambda name: Through(Parsing(name)),
    "added to a list": lambda name: Batch().add(name),
    "data of a table": lambda name: Holding(ORDERS["ab".index(name)]),
    "one of a table": PARSED.__getitem__,
    "data beside a logger": lambda name: Logging({"to": name}, logging.getLogger("mail")),
    "a header": Tenant,
    "data with an id": lambda name: Holding({"to": name, "id": name}),
    "a global in a dataclass": lambda name: Job(globals()[name]),
    "a global": lambda name: globals()[name],
    "a global within": lambda name: Through(globals()[name]),
    "an attribute of a global": lambda name: getattr(region, name),
}
FORMS: dict[str, Callable[[Sender], Callable[[], Awaitable[None]]]] = {
    "method": lambda item: item.send,
    "object": lambda item: item,
    "partial": lambda item: partial(type(item).send, item),
    "lambda": lambda item: lambda: item.send(),  # noqa: PLW0108 - it is what is tested
}


@app.workflow
async def send_all(item: str, form: str) -> None:
    for name in names:
        await step(FORMS[form](ITEMS[item](name)))


@pytest.fixture(autouse=True)
def _forget() -> None:
    names[:], sent[:] = "ab", []


async def replace_node(cluster: FaultyCluster, again: str, after_s: float = 15) -> None:
    """By default, that is while the second item is being sent."""
    await asyncio.sleep(after_s)
    names[:] = again
    await cluster.replace()


@pytest.mark.parametrize("again", ["ab", "ba"])
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("item", ITEMS)
@virtual
async def test_an_item_does_not_get_the_record_of_another(item: str, form: str, again: str) -> None:
    async with FaultyCluster(app, nodes=1) as cluster:
        run = await send_all.start(item, form)
        await replace_node(cluster, again)
        if again == "ab":
            await run.result()
            assert sent == ["a", "b", "b"]
        else:
            with pytest.raises(Parked, match=r"other arguments|another object"):
                await run.result()
            assert sent == ["a", "b"]


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("item", ITEMS)
@virtual
async def test_nor_that_of_one_which_is_gone(item: str, form: str) -> None:
    async with FaultyCluster(app, nodes=1) as cluster:
        run = await send_all.start(item, form)
        await replace_node(cluster, "b")
        why = "other arguments" if item == "a stored row" else "other arguments|another object"
        with pytest.raises(Parked, match=why):
            await run.result()


@app.workflow
async def send_and_undo() -> None:
    for name in names:
        item = Parsing(name)
        await step(item.send, undo=item.unsend)


@virtual
async def test_the_next_one_is_not_undone_in_its_place() -> None:
    async with FaultyCluster(app, nodes=1) as cluster:
        run = await send_and_undo.start()
        await replace_node(cluster, "b")
        with pytest.raises(Parked, match=r"from other data"):
            await run.result()
        await run.cancel()
        # The second step had begun, and the body has no undo for it any more.
        left = r"step 1, '[\w.]+'; step 2, '[\w.]+' \(begun[^;]*\)\. "
        with pytest.raises(Parked, match=f"all is undone except for {left}"):
            await run.result()
    assert "not b" not in sent


@app.workflow
async def send_with_one(form: str) -> None:
    item, batch, payload, outcomes = Renaming(""), Batch(), dict[str, str](), dict[str, str]()

    async def post() -> None:
        payload[uuid4().hex] = outcomes[uuid4().hex] = "what a replay lacks"
        await Renaming(payload["to"]).send()

    for name in names:
        item.name = payload["to"] = name
        await step({"a dict": post, "a list": batch.add(name).send}.get(form) or FORMS[form](item))


@pytest.mark.parametrize("again", ["abc", "acb", "ac"])
@pytest.mark.parametrize("form", [*FORMS, "a dict", "a list"])
@virtual
async def test_the_body_may_change_an_item_in_place(form: str, again: str) -> None:
    names[:] = "abc"
    async with FaultyCluster(app, nodes=1) as cluster:
        run = await send_with_one.start(form)
        await replace_node(cluster, again, 25)
        if again == "abc":
            await run.result()
            assert sent == [*"abcc"]
        else:
            with pytest.raises(Parked, match=r"step [23], .* another object"):
                await run.result()


class Api:
    def __init__(self, token: str = "", parent: Api | None = None) -> None:
        self.token, self.parent, self.connection = token, parent, object()

    async def login(self) -> str:
        self.token = uuid4().hex
        return self.token

    async def get(self) -> None: ...


class Build:
    def __init__(self) -> None:
        self.stage, self.status, self.connection = "", "new", object()

    async def run(self) -> None:
        self.status = "done"


@app.workflow
async def share_with_steps() -> None:
    api, cache, log = Api(), dict[str, int](), list[str]()
    orders, build = Api(parent=api), Build()
    await step(build.run)

    async def fetch() -> int:
        log.append("fetch")
        return cache.setdefault("rate", 1)

    for name in "abab":
        api.token = await step(api.login)
        await step(api.get)
        await step(orders.get)
        log.append(name)
        build.stage, build.status = name, "running"
        await step(build.run)
        cache["rate"] = await step(fetch)
    await sleep(400)
    await step(api.get)


@virtual
async def test_the_body_and_its_steps_may_change_the_same_objects() -> None:
    async with FaultyCluster(app, nodes=1):
        run = await share_with_steps.start()
        await asyncio.sleep(400)
        await run.result()


class Order:
    def __init__(self, within: object = None) -> None:
        self.status, self.events, self.within = "new", list[str](), within

    async def save(self) -> None: ...

    async def load(self) -> list[str]:
        self.events = ["loaded"]
        return self.events

    async def pay_within(self) -> None:
        for order in self.within if isinstance(self.within, list) else [self.within]:
            vars(order)["status"] = "paid"

    async def remember(self) -> None:
        assert isinstance(self.within, dict)
        dict.setdefault(self.within, uuid4().hex)


CACHES = {"eu": dict[str, None]()}
made_on_demand: Api | None = None


def the_api() -> Api:
    global made_on_demand  # noqa: PLW0603 - it is what is tested
    made_on_demand = made_on_demand or Api("token")
    return made_on_demand


async def through_a_holder() -> None:
    order = Order()
    await step(order.save)
    order.status = "paying"
    await step(Order(order).pay_within)
    await step(order.save)


async def in_a_long_list(count: int = 100) -> None:
    orders = [Order() for _ in range(count)]
    await step(Order(orders).pay_within)
    await step(orders[count // 2].save)


async def added_later() -> None:
    orders, order = list[Order](), Order()
    await step((batch := Order(orders)).save)
    orders.append(order)
    await step(batch.pay_within)
    await step(order.save)


async def by_an_undo() -> None:
    order = Order()

    async def lose() -> None:
        await step(tuple, undo=Order(order).pay_within)
        await sleep(50)

    await first(lose(), sleep(2))
    await step(order.save)


async def by_both() -> None:
    order = Order()
    order.events = await step(order.load)
    order.events.append("checked")
    await step(order.save)


async def in_a_shared_cache() -> None:
    await step(Order(CACHES["eu"]).remember)


async def on_demand() -> None:
    await step(Order().save)
    await step(Order(the_api()).save)


CHANGES = {
    each.__name__: each
    for each in (
        through_a_holder,
        in_a_long_list,
        added_later,
        by_an_undo,
        by_both,
        in_a_shared_cache,
        on_demand,
    )
} | {"in too long a list": partial(in_a_long_list, 10_000)}


@app.workflow
async def change(how: str) -> None:
    await CHANGES[how]()
    await sleep(400)


@pytest.mark.parametrize("how", CHANGES)
@virtual
async def test_what_a_step_changes_is_not_taken_for_other_data(how: str) -> None:
    async with FaultyCluster(app, nodes=1):
        run = await change.start(how)
        await asyncio.sleep(400)
        await run.result()


class Reused(Blank):
    def address(self, name: str) -> None:
        self.name = name


@app.workflow
async def send_after_setter() -> None:
    item = Reused()
    for name in names:
        item.address(name)
        await step(item.send)


@virtual
async def test_an_item_may_be_changed_by_its_own_method() -> None:
    async with FaultyCluster(app, nodes=1) as cluster:
        run = await send_after_setter.start()
        await replace_node(cluster, "ba")
        with pytest.raises(Parked, match="another object"):
            await run.result()


MAIL = """
class Mail:
    def __init__(self, address):
        self.to = address

    async def send(self):
        pass
"""


def test_a_deployment_may_replace_a_file_under_a_running_node(tmp_path: Path) -> None:
    app, path, versions = App("pulled"), tmp_path / "mail.py", list[Any]()
    for source in (MAIL, "def added():\n    pass\n\n\n" + MAIL):
        path.write_text(source)
        versions.append(run_path(str(path))["Mail"])

    @app.workflow
    async def work() -> None:
        await step(versions[0]("ann").send)
        await sleep(400)

    async def restart() -> None:
        async with FaultyCluster(app, nodes=1):
            run = await work.start()
            await asyncio.sleep(200)
            del versions[0]
            await run.result()

    simulate(restart)


def provider(name: str) -> Callable[[], Awaitable[None]]:
    async def charge() -> None:
        await Renaming(name).send()

    charge.__module__, charge.__qualname__ = f"providers.{name}", "charge"
    return charge


@app.workflow
async def charge_everywhere() -> None:
    for name in names:
        await step(provider(name))


@virtual
async def test_functions_of_the_same_name_are_told_apart_by_their_modules() -> None:
    async with FaultyCluster(app, nodes=1) as cluster:
        run = await charge_everywhere.start()
        await replace_node(cluster, "ba")
        with pytest.raises(Parked, match="another object"):
            await run.result()


@app.workflow
async def send_slowly() -> None:
    for number, item in enumerate(map(Parsing, names)):
        try:
            await step(item.send, undo=item.unsend, name=f"send {number}")
        except Exception:  # It must not hide the divergence.
            sent.append("caught")
        await step(asyncio.sleep, 10)


@virtual
async def test_a_run_is_parked_when_it_comes_to_the_second_item_and_can_be_resumed() -> None:
    async with FaultyCluster(app, nodes=1) as cluster:
        run = await send_slowly.start()
        await replace_node(cluster, "ba")
        with pytest.raises(Parked, match=r"step 1, 'send 0', was for another object"):
            await run.result()
        names[:] = "ab"
        await run.resume()
        await run.result()
    assert sent == ["a", "b"]


@virtual
async def test_a_cancel_does_not_undo_the_wrong_item() -> None:
    async with FaultyCluster(app, nodes=1) as cluster:
        run = await send_slowly.start()
        await replace_node(cluster, "ba")
        with pytest.raises(Parked):
            await run.result()
        await run.cancel()
        with pytest.raises(Parked, match="all is undone except for step 1"):
            await run.result()
    assert "not b" not in sent


def encrypted(keys: str) -> tuple[App, Workflow[[], None]]:
    app = App("encrypted", payload_codec=Encrypting(keys))

    @app.workflow
    async def send_in_branches() -> None:
        await gather((step(Parsing(name).send) for name in names), limit=1)

    return app, send_in_branches


@pytest.mark.parametrize("keys", ["k", "nk"], ids=["same key", "rotated key"])
@pytest.mark.parametrize("again", ["ab", "ba", "b"])
@virtual
async def test_the_same_holds_in_branches_and_with_encryption(again: str, keys: str) -> None:
    app, workflow = encrypted("k")
    async with FaultyCluster(app, nodes=1) as cluster:
        await workflow.options(id="it").start()
        cluster.app, workflow = encrypted(keys)
        await replace_node(cluster, again)
        if again == "ab":
            await workflow.handle("it").result()
        else:
            with pytest.raises(Parked, match="another object"):
                await workflow.handle("it").result()


@app.workflow
async def use_clients(form: str) -> None:
    own = Client("own")
    await step(FORMS[form](own))
    await sleep(400)  # The body is replayed after that.
    await step(FORMS[form](own))
    await step(FORMS[form](POOL["any"][0]), name="pooled")
    await step(FORMS[form](Client("new")), name="new")
    await sleep(400)


@pytest.mark.parametrize("form", ["method", "object", "partial"])
@virtual
async def test_a_client_may_differ_in_each_replay(form: str) -> None:
    async with FaultyCluster(app, nodes=1):
        run = await use_clients.start(form)
        await asyncio.sleep(800)
        await run.result()
    assert sent == ["own", "own", "a", "new"]


def sign(user: str) -> str:
    return f"{user}.{uuid4()}"


class Signed(Sender):
    """All that it keeps of its argument is a token."""

    def __init__(self, user: str) -> None:
        self.name, self.connection = sign(user), object()


BATCHES = {"any": [Batch()]}


@app.workflow
async def use_other_clients() -> None:
    await step(Signed("ann").send)
    await step(BATCHES["any"][0].add("shared").send)
    await step(Through(Batch().add("new")).send)
    await sleep(400)


@virtual
async def test_so_may_a_token_that_is_made_of_an_argument_and_all_of_a_shared_client() -> None:
    async with FaultyCluster(app, nodes=1):
        run = await use_other_clients.start()
        await asyncio.sleep(400)
        await run.result()
    assert len(sent) == 3


@app.workflow
async def hold_a_place() -> None:
    sent.append("held")
    try:
        await step(BATCHES["any"][0].add("shared").send)
        await sleep(400)
        assert "held" in sent
    finally:
        sent.remove("held")


@virtual
async def test_a_body_that_is_played_twice_does_not_clean_up_under_itself() -> None:
    async with FaultyCluster(app, nodes=1):
        run = await hold_a_place.start()
        await asyncio.sleep(400)
        await run.result()


@app.workflow
async def address_one_mail() -> None:
    mail = Holding({"to": "", "subject": "hello"})
    for name in names:
        mail.order["to"] = name
        await step(mail.send)


@virtual
async def test_the_body_may_change_what_an_item_holds() -> None:
    names[:] = "abc"
    async with FaultyCluster(app, nodes=1) as cluster:
        run = await address_one_mail.start()
        await replace_node(cluster, "ac", 25)
        with pytest.raises(Parked, match=r"step 2, .* from other data"):
            await run.result()


class Unused:
    """Two of them look alike, until one is used."""

    def __init__(self) -> None:
        self.token, self.connection = "none", object()

    async def send(self) -> None:
        self.token = uuid4().hex


UNUSED: list[Unused] = []


@app.workflow
async def use_several() -> None:
    for client in UNUSED:
        await step(client.send)
        await step(Client("new").send)
        await sleep(400)


@virtual
async def test_so_may_several_clients_of_one_class() -> None:
    UNUSED[:] = Unused(), Unused()
    async with FaultyCluster(app, nodes=1):
        run = await use_several.start()
        await asyncio.sleep(800)
        await run.result()
