"""A stored value keeps what its writer saw, although a later version of the program has other defaults."""

import asyncio
import dataclasses
from typing import Any, NamedTuple

import msgspec
import pydantic
import pytest
from virtual import deploy, virtual

from coterie import App, sleep, step
from coterie._core.codec import canonical, codec_for
from coterie.actors import Actor, actor
from coterie.events import Topic
from coterie.events.formats.base import Json
from coterie.services import client
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

KINDS = ("dataclass", "struct", "array", "model")


def order_type(kind: str, tax: int, **added: int) -> Any:
    fields = [("sku", str, ""), ("tax", int, tax), *((name, int, each) for name, each in added.items())]
    if kind == "model":
        return pydantic.create_model("Order", **{name: (tp, default) for name, tp, default in fields})
    if kind == "dataclass":
        return dataclasses.make_dataclass("Order", fields, frozen=True)
    options = {"omit_defaults": True, "frozen": True, "array_like": kind == "array"}
    return msgspec.defstruct("Order", fields, rename="upper", **options)


def received(kind: str, tp: Any) -> Any:
    """Return an order as it arrives from a client that has left out the tax."""
    return codec_for(tp).decode_json({"struct": '{"SKU": "a"}', "array": '["a"]'}.get(kind, '{"sku": "a"}'))


class Till:
    """One version of the program. `seen` has each tax that its code has been given."""

    def __init__(self, kind: str, tax: int, **added: int) -> None:
        self.app = app = App("till")
        self.seen = seen = dict[str, int]()
        order_t: Any = order_type(kind, tax, **added)
        self.order = received(kind, order_t)
        self.orders = app.map("orders", dict[str, list[order_t | None]])
        self.events = Topic(app, "events", order_t)

        async def charge(order: order_t) -> order_t:
            return order

        @app.workflow
        async def late(order: order_t) -> None:
            charged = await step(charge, await step(charge, order=order))
            await sleep(60)
            seen.update(argument=order.tax, step=charged.tax)

        @app.workflow
        async def echo(order: order_t) -> order_t:
            return order

        @app.workflow
        async def daily(order: order_t) -> None:
            seen["schedule"] = order.tax

        @actor(app)
        class Cart(Actor[list[order_t]]):
            async def add(self, order: order_t) -> None:
                self.state.append(order)
                self.remind(self._check, order, after_s=60)

            async def _check(self, order: order_t, rate: int = tax) -> None:
                seen.update(state=self.state[0].tax, reminder=order.tax, parameter=rate)

        self.late, self.echo, self.daily, self.cart = late, echo, app.schedules(daily), Cart


@pytest.mark.parametrize("later", [{"tax": 25}, {"tax": 20, "tip": 0}])
@pytest.mark.parametrize("kind", KINDS)
@virtual
async def test_every_block_keeps_the_default_that_the_writer_had(kind: str, later: dict[str, int]) -> None:
    old, new = Till(kind, 20), Till(kind, **later)
    async with Cluster(old.app, nodes=1) as cluster:
        await old.orders.put("a", {"b": [None, old.order]})
        await old.events.publish(old.order)
        await old.late.start(old.order)
        await (await old.echo.options(id="one").start(old.order)).result()
        await old.daily.add("one", old.order, every_s=60)
        await client(old.app, old.cart).for_key("a").add(old.order)
        await deploy(cluster, new.app)
        new.seen["entry"] = (await new.orders.get("a", {}))["b"][1].tax
        new.seen["result"] = (await new.echo.handle("one").result()).tax
        events = new.events.read(start="earliest")
        new.seen["event"] = (await anext(events)).value.tax
        await events.aclose()
        await asyncio.sleep(130)
    places = ("entry", "result", "event", "argument", "step", "schedule", "state", "reminder", "parameter")
    assert new.seen == dict.fromkeys(places, 20)


@virtual
async def test_an_older_version_runs_a_reminder_unless_a_new_parameter_is_set() -> None:
    old, new, called = App("till"), App("till"), list[str]()

    @actor(new, name="Cart")
    class New(Actor[None]):
        async def add(self) -> None:
            self.remind(self._check, "default", after_s=60, name="a")
            self.remind(self._check, "set", 2, after_s=60, name="b")

        async def _check(self, text: str, count: int = 1) -> None: ...

    @actor(old, name="Cart")
    class Old(Actor[None]):
        async def add(self) -> None: ...

        async def _check(self, text: str) -> None:
            called.append(text)

    async with Cluster(new, nodes=1) as cluster:
        await client(new, New).for_key("a").add()
        await deploy(cluster, old)
        await asyncio.sleep(130)
    assert called == ["default"]


@pytest.mark.parametrize("kind", KINDS[:3])
def test_defaults_are_written_out_wherever_an_object_stands(kind: str) -> None:
    def outer(order_t: Any) -> Any:
        pair = NamedTuple("pair", [("order", order_t)])  # noqa: UP014
        fields = [("keys", dict[order_t, int]), ("members", frozenset[order_t]), ("pair", pair)]
        return msgspec.defstruct("Outer", fields, tag=True)

    old, new = order_type(kind, 20), order_type(kind, 25)
    order, writer = received(kind, old), codec_for(outer(old))
    written = writer.encode(writer.type({order: 1}, frozenset([order]), (order,)))
    read = codec_for(outer(new)).decode(written)
    found = (*read.keys, *read.members, *read.pair)
    assert [each.tax for each in found] == [20] * 3
    assert codec_for(new).decode_json(Json().encode(codec_for(old), order)[0]).tax == 20


@pytest.mark.parametrize("kind", KINDS)
def test_a_new_field_changes_no_digest(kind: str) -> None:
    old, new = order_type(kind, 20), order_type(kind, 20, tip=0)
    order = received(kind, old)
    assert canonical(codec_for(new).decode(codec_for(old).encode(order))) == canonical(order)


@virtual
async def test_unknown_fields_are_kept_beside_a_default_that_the_entry_lacks() -> None:
    one, other = App("till"), App("till")
    tipped_t, noted_t = order_type("dataclass", 20, tip=0), order_type("dataclass", 20, note=0)
    tipped, noted = one.map("orders", list[tipped_t]), other.map("orders", list[noted_t])
    async with Cluster(one, nodes=1) as cluster:
        await tipped.put("a", [tipped_t(tip=3)])
        await deploy(cluster, other)
        await noted.update("a", lambda orders: [*orders, noted_t("b")], default=[])
        await deploy(cluster, one)
        assert [each.tip for each in await tipped.get("a", [])] == [3, 0]
