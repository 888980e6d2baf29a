"""A replay takes no item for another when a step is bound to it, and no client parks a run."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any
from uuid import uuid4

import pytest
from sqlalchemy.orm import DeclarativeBase, Mapped, make_transient_to_detached, mapped_column
from virtual import FaultyCluster, virtual

from coterie import App, gather, sleep, step
from coterie.access import EncryptionKeys
from coterie.errors import Parked

app = App("lookalikes")
names: list[str] = []
"""What the bodies read outside of a step, as they might iterate over a set."""
sent: list[str] = []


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


class Client(Renaming):
    """It changes with use."""

    def __init__(self, to: str) -> None:
        super().__init__(to)
        self.token = uuid4().hex

    async def send(self) -> None:
        self.token = uuid4().hex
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
    "data within": lambda name: Holding({"to": name}),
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
@virtual
async def test_a_stored_row_does_not_get_the_record_of_one_that_is_gone(form: str) -> None:
    async with FaultyCluster(app, nodes=1) as cluster:
        run = await send_all.start("a stored row", form)
        await replace_node(cluster, "b")
        with pytest.raises(Parked, match="other arguments"):
            await run.result()


@app.workflow
async def send_slowly() -> None:
    for number, item in enumerate(map(Renaming, names)):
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


@app.workflow(encrypt=EncryptionKeys("k" * 32))
async def send_in_branches() -> None:
    await gather((step(Renaming(name).send) for name in names), limit=1)


@pytest.mark.parametrize("again", ["ab", "ba"])
@virtual
async def test_the_same_holds_in_branches_and_with_encryption(again: str) -> None:
    async with FaultyCluster(app, nodes=1) as cluster:
        run = await send_in_branches.start()
        await replace_node(cluster, again)
        if again == "ab":
            await run.result()
        else:
            with pytest.raises(Parked, match="another object"):
                await run.result()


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
