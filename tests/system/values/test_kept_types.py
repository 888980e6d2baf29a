"""What the generator does not draw: foreign functions as steps, edits, declarations and huge values."""

import json
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Any
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest
from virtual import virtual

from coterie import App, Retry, sleep, step, store_as
from coterie._ops.admin.maps import put_entry, scan_map
from coterie.errors import InvalidArgument, InvalidConfiguration, Parked, TooLarge
from coterie.testing import Cluster


@virtual
async def test_functions_without_annotations_are_steps() -> None:
    app = App("steps")

    def first[T](items: list[T]) -> T:
        return items[0]

    @app.workflow
    async def work() -> list[Any]:
        results = [await step(uuid4), await step(date.today), await step(first, [Decimal(12)])]
        await sleep(60)
        return results

    async with Cluster(app, nodes=1):
        assert [*map(type, await work())] == [UUID, date, Decimal]


class Row(pydantic.BaseModel, extra="allow"):
    data: dict[Any, Any]


@pytest.mark.parametrize("tp", [dict[Any, Any], Row])
async def test_an_edit_keeps_the_types_that_json_does_not_show(tp: Any) -> None:
    app = App("edits")
    rows = app.map("rows", tp)
    old = {"price": Decimal(12), "tags": {UUID(int=1)}, "list": ["a", date(2027, 1, 1)], "due": date.min}
    new = {"price": Decimal(13), "tags": {UUID(int=1)}, "list": [date(2027, 1, 1)], "due": "never"}
    async with Cluster(app, nodes=1) as cluster:
        runtime = cluster.nodes[0].runtime
        await rows.put("it", Row(data=old, more=Decimal(1)) if tp is Row else old)
        [entry] = (await scan_map(runtime, "rows")).entries
        shown = json.loads(entry.value)
        shown.get("data", shown).update(price="13", list=["2027-01-01"], due="never")
        await put_entry(runtime, "rows", "it", json.dumps(shown), expect=entry.version)
        assert await rows.get("it") == (Row(data=new, more=Decimal(1)) if tp is Row else new)


def test_a_class_that_has_a_form_gets_no_other() -> None:
    @dataclass
    class Point:
        x: int

    for cls in (Point, Row, Decimal):
        with pytest.raises(InvalidConfiguration, match="already has a form"):
            store_as(cls, str, dump=str, load=cls)


@pytest.mark.parametrize("tp", [list[str], Any])
async def test_many_references_to_one_text_are_refused_before_they_are_copied(tp: Any) -> None:
    app = App("mail")
    attachment = "x" * 2**20

    @app.task(retry=Retry(attempts=1))
    async def count(texts: tp, times: int) -> tp:
        return texts * times

    async with Cluster(app, nodes=1):
        with pytest.raises(TooLarge, match="if each shared part is copied"):
            await count([attachment] * 5000, 1)
        with pytest.raises(Parked, match="if each shared part is copied"):
            await count([attachment], 5000)
        assert await count([attachment] * 2, 2) == [attachment] * 4


@dataclass
class Order:
    id: int


class Patch(msgspec.Struct):
    count: int | msgspec.UnsetType = msgspec.UNSET


def foreign_class(module: str) -> type:
    class Money:
        __slots__ = ("cents", "note")

        def __init__(self, cents: int, note: str = "") -> None:
            self.cents, self.note = cents, note

    Money.__module__ = module
    store_as(Money, int, dump=lambda money: money.cents, load=Money)
    return Money


async def test_classes_of_one_name_are_told_apart() -> None:
    app = App("names")
    orders, anything = app.map("orders", Order), app.map("anything", Any)
    async with Cluster(app, nodes=1):
        with pytest.raises(InvalidArgument, match="base class"):
            await orders.put("it", type("Order", (Order,), {})(1))
        ours = foreign_class("billing")
        await anything.put("it", ours(5))
        theirs = foreign_class("payments")
        await anything.put("other", theirs(5))
        assert [type(await anything.get(key)) for key in ("it", "other")] == [ours, theirs]
        with pytest.raises(InvalidArgument, match="another value"):
            await anything.put("it", ours(5, "a note"))


async def test_an_unset_field_stays_unset() -> None:
    app = App("patches")
    patches = app.map("patches", list[Patch])
    async with Cluster(app, nodes=1):
        await patches.put("it", [Patch(), Patch(1)])
        assert await patches.get("it") == [Patch(), Patch(1)]
