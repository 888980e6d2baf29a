"""A replay takes no item for another when a step is bound to it, and no client parks a run."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from runpy import run_path
from typing import Any
from uuid import uuid4

import pytest
from sqlalchemy.orm import DeclarativeBase, Mapped, make_transient_to_detached, mapped_column
from virtual import FaultyCluster, simulate, virtual

from coterie import App, Workflow, gather, sleep, step
from coterie.access import EncryptionKeys
from coterie.errors import Parked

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
@pytest.mark.parametrize(
    "item", [each for each in ITEMS if each not in {"a parsed field", "filled in", "data within"}]
)
@virtual
async def test_nor_that_of_one_which_is_gone(item: str, form: str) -> None:
    async with FaultyCluster(app, nodes=1) as cluster:
        run = await send_all.start(item, form)
        await replace_node(cluster, "b")
        with pytest.raises(Parked, match=r"other arguments|another object"):
            await run.result()


@app.workflow
async def send_with_one(form: str) -> None:
    item, payload, outcomes = Renaming(""), dict[str, str](), dict[str, str]()

    async def post() -> None:
        payload[uuid4().hex] = outcomes[uuid4().hex] = "what a replay lacks"
        await Renaming(payload["to"]).send()

    for name in names:
        item.name = payload["to"] = name
        await step(post if form == "a dict" else FORMS[form](item))


@pytest.mark.parametrize("again", ["abc", "acb"])
@pytest.mark.parametrize("form", [*FORMS, "a dict"])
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


def encrypted(*keys: str) -> tuple[App, Workflow[[], None]]:
    app = App("encrypted")

    @app.workflow(encrypt=EncryptionKeys(*(each * 32 for each in keys)))
    async def send_in_branches() -> None:
        await gather((step(Parsing(name).send) for name in names), limit=1)

    return app, send_in_branches


@pytest.mark.parametrize("keys", ["k", "nk"], ids=["same key", "rotated key"])
@pytest.mark.parametrize("again", ["ab", "ba"])
@virtual
async def test_the_same_holds_in_branches_and_with_encryption(again: str, keys: str) -> None:
    app, workflow = encrypted("k")
    async with FaultyCluster(app, nodes=1) as cluster:
        await workflow.options(id="it").start()
        cluster.app, workflow = encrypted(*keys)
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
