"""Mergeable types, for type checkers. They must report exactly the lines marked as wrong."""

from typing import assert_type

from five_programs import Checkout

from coterie import App
from coterie.replicated import AddWinsSet, CausalMap, EventualMap, MultiValue, PNCounter, Record, Register
from coterie.services import client


class Hour(Record):
    parts: PNCounter
    hottest: Register[float]
    owner: MultiValue[str]


app = App("shop")
carts = EventualMap(app, "carts", AddWinsSet[str])
hours = CausalMap(app, "hours", Hour)
EventualMap(app, "plain", int)  # wrong


def note(hour: Hour) -> None:
    hour.hottest.set(max(81.5, hour.hottest.value or 0))
    assert_type(hour.hottest.value, float | None)
    assert_type(hour.owner.values, list[str])
    hour.hottest.set("hot")  # wrong
    hour.parts.value = 1  # wrong
    hour.prats.add()  # wrong


async def fill(user: str) -> bool:
    assert_type((await hours.update(user, note)).value, Hour)
    await carts.update(user, lambda cart: cart.add("apple", "pear"))
    await carts.update(user, lambda cart: cart.add(1))  # wrong
    await carts.update(user, note)  # wrong
    carts.update(user, lambda cart: cart.clear())  # wrong
    await client(app, Checkout).for_key(user).add(1)  # wrong
    return "apple" in await carts.get(user) and await carts.get(user) == {"apple"}


def remind(checkout: Checkout) -> None:
    checkout.remind(checkout.expire, "soon", after_s=1)  # wrong


def extend(cart: AddWinsSet[str]) -> None:
    cart |= {"fig"}
