"""The inputs of `features.py`: orders as dataclasses and as dicts. Each is about 500 bytes of JSON."""

import random
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache
from typing import Any
from uuid import UUID

import msgspec

type Dicts = list[dict[str, Any]]

_NAMES = (
    "Zoë Müller",
    "李小龙",
    "Ольга Иванова",
    "José Ñandú",
    "Ada Lovelace",
    "محمد علي",
    "Þóra Jónsdóttir",
)
_CITIES = ("Kraków", "São Paulo", "東京", "Zürich", "Leeds")
_TITLES = ("Crème brûlée torch", "Green tea 🍵", "Notebook, A5", "Straßenkarte")


class State(Enum):
    OPEN = "open"
    PAID = "paid"
    SHIPPED = "shipped"


@dataclass
class Address:
    street: str
    city: str
    country: str = "DE"
    floor: int | None = None


@dataclass
class Customer:
    name: str
    address: Address
    email: str | None = None


@dataclass
class Position:
    title: str
    price: Decimal
    pieces: int = 1
    discount: Decimal | None = None


@dataclass
class Order:
    id: UUID
    placed: datetime
    customer: Customer
    positions: list[Position]
    state: State = State.OPEN
    shipped: datetime | None = None
    labels: dict[str, str] = field(default_factory=dict[str, str])


def _order(number: int) -> Order:
    chance = random.Random(number)
    placed = datetime(2027, 1, 1, tzinfo=UTC) + timedelta(seconds=chance.uniform(0, 1e7))
    address = Address(f"Hauptstraße {number}", chance.choice(_CITIES), floor=chance.choice((None, 2)))
    customer = Customer(chance.choice(_NAMES), address, chance.choice((None, f"c{number}@example.org")))
    positions = [
        Position(title, Decimal(chance.randrange(10_000)) / 100, chance.randint(1, 3))
        for title in chance.sample(_TITLES, chance.randint(1, 3))
    ]
    order = Order(UUID(int=chance.getrandbits(128), version=4), placed, customer, positions)
    order.state = chance.choice(list(State))
    if order.state is State.SHIPPED:
        order.shipped = placed + timedelta(days=2)
        order.labels["carrier"] = "DHL"
        positions[0].discount = Decimal("0.15")
    return order


@cache
def orders(count: int) -> list[Order]:
    """Return so many orders, which are the same in each process."""
    return list(map(_order, range(count)))


@cache
def dicts(count: int) -> Dicts:
    """Return the same orders as JSON would."""
    return msgspec.json.decode(msgspec.json.encode(orders(count)), type=list[dict[str, Any]])


def rotated(given: list[Order]) -> list[Order]:
    """Return another value of the same size."""
    return given[1:] + given[:1]
