"""While a program is upgraded, callers and nodes of two versions meet."""

import enum
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

import msgspec
import pytest
from service_place import Place

from coterie.errors import InvalidArgument, NotFound, Outcome
from coterie.services import quorum
from coterie.services.spec import describe

pytestmark = pytest.mark.ci


class Kind(enum.Enum):
    BOOK = "book"


class NewKind(enum.Enum):
    BOOK = "book"
    RECORD = "record"


@dataclass(frozen=True)
class Item:
    sku: str
    tags: tuple[str, ...] = ()


class NewItem(msgspec.Struct, frozen=True):
    sku: str
    tags: tuple[str, ...] = ()
    price: int = 1


class Shop:
    """The old version. Each method says which version has answered, and with which arguments."""

    async def charge(self, order: str, cents: int = 0) -> str:
        return f"old {order} {cents}"

    async def rename(self, old: str, new: str) -> str:
        return f"old {old} {new}"

    async def sell(self, kind: Kind) -> str:
        return f"old {kind.value}"

    async def save(self, items: list[Item], note: str = "") -> str:
        return f"old {items[0].sku}"

    async def items(self, count: int) -> AsyncIterator[str]:
        for _ in range(count):
            yield "old"


OldShop = Shop


class Shop:  # type: ignore[no-redef]
    """The new version: more parameters, in another order, more methods, more kinds."""

    async def charge(self, order: str, tip: int = 0, cents: int = 0) -> str:
        return f"new {order} {cents} {tip}"

    async def rename(self, new: str, old: str) -> str:
        return f"new {old} {new}"

    async def sell(self, kind: NewKind) -> str:
        return f"new {kind.value}"

    async def save(self, items: list[NewItem], note: str = "") -> str:
        return f"new {items[0].sku} {items[0].price}"

    async def items(self, count: int, skip: int = 0) -> AsyncIterator[str]:
        for _ in range(count - skip):
            yield "new"

    async def discount(self, order: str) -> int:
        return 10

    async def log(self, order: str) -> AsyncIterator[str]:
        yield order


NewShop: Any = Shop


@pytest.fixture
async def old(far: Place) -> Place:
    """A place with one node, of the old version."""
    await far.serve(OldShop(), node="old")
    return far


async def test_arguments_travel_by_name(old: Place) -> None:
    shop = await old.client(NewShop)
    assert await shop.charge("a", cents=5) == "old a 5"
    assert await shop.charge(cents=5, order="a") == "old a 5"
    assert await shop.charge("a") == "old a 0"
    assert await shop.rename("new", "old") == "old old new"
    assert await shop.save([NewItem("a")]) == await shop.save([NewItem("a")], "note") == "old a"


@pytest.mark.parametrize(
    ("call", "error", "says"),
    [
        (
            lambda shop: shop.charge("a", 1, 5),
            NotFound,
            r"cannot accept the call Shop.charge\(order, tip, cents\)",
        ),
        (lambda shop: shop.charge("a", tip=0), NotFound, r"has Shop.charge\(order, cents=\.\.\.\)"),
        (lambda shop: shop.discount("a"), NotFound, "has no method 'Shop.discount'"),
        (lambda shop: shop.sell(NewKind.RECORD), InvalidArgument, "parameter `kind`"),
        (
            lambda shop: anext(shop.items(3, skip=1)),
            NotFound,
            r"cannot accept the call Shop.items\(count, skip\)",
        ),
        (lambda shop: anext(shop.log("a")), NotFound, "has no method 'Shop.log'"),
        (
            lambda shop: shop.save([NewItem("a", price=5)]),
            NotFound,
            "has a field 'price', which this version does not declare",
        ),
        (lambda shop: quorum(shop, 1, of=1).charge("a", 1), Exception, "fewer than 1 of 1 nodes"),
    ],
)
async def test_a_call_that_no_node_understands_is_refused(
    old: Place, call: Any, error: type, says: str
) -> None:
    with pytest.raises(error, match=says) as raised:
        await call(await old.client(NewShop))
    assert raised.value.outcome is Outcome.NOT_APPLIED


@dataclass(frozen=True)
class Ticket:
    seats: int = 1


class NewTicket(msgspec.Struct, frozen=True):
    seats: int = 2
    note: str = ""


class Tickets:
    async def seats(self, tickets: list[Ticket]) -> int:
        return sum(ticket.seats for ticket in tickets)


OldTickets = Tickets


class Tickets:  # type: ignore[no-redef]
    async def seats(self, tickets: list[NewTicket]) -> int:
        return 0


async def test_an_old_node_gets_the_defaults_of_the_caller(far: Place) -> None:
    await far.serve(OldTickets(), node="old")
    tickets: Any = await far.client(Tickets)
    assert await tickets.seats([NewTicket(), NewTicket(5)]) == 7
    with pytest.raises(NotFound, match="has a field 'note'"):
        await tickets.seats([NewTicket(), NewTicket(note="x")])


async def test_calls_go_to_a_node_that_knows_what_they_need(old: Place) -> None:
    await old.serve(NewShop(), node="new")
    shop = await old.client(NewShop)
    for _ in range(20):
        assert await shop.charge("a", 1, 5) == "new a 5 1"
        assert await shop.discount("a") == 10
        assert await shop.save([NewItem("a", price=5)]) == "new a 5"
        assert await shop.sell(NewKind.RECORD) == "new record"
        assert [item async for item in shop.items(3, skip=1)] == ["new", "new"]
        assert [item async for item in shop.log("a")] == ["a"]
    assert {await shop.charge("a") for _ in range(50)} <= {"old a 0", "new a 0 0"}


def test_a_repeated_call_is_recognized_by_another_version() -> None:
    old, new = describe(OldShop).methods, describe(NewShop).methods
    assert old["charge"].digest(("a", 5)) == new["charge"].digest(("a", 0, 5))
    assert old["charge"].digest(("a", 5)) != new["charge"].digest(("a", 1, 5))
    assert old["save"].digest(([Item("a")], "")) == new["save"].digest(([NewItem("a")], ""))
