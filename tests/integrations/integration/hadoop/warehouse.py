"""The program whose maps and topics Spark reads."""

from dataclasses import dataclass, field
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, TypedDict
from uuid import UUID

from pydantic import BaseModel

from coterie import App, Transaction
from coterie.events import Topic
from coterie.replicated import EventualMap, PNCounter


class Size(Enum):
    SMALL = "small"


class Address(TypedDict, total=False):
    city: str
    floor: int


class Line(BaseModel):
    sku: str
    price: Decimal


class Open(BaseModel, extra="allow"):
    known: int


@dataclass
class Order:
    id: UUID
    at: datetime
    day: date
    took: timedelta
    size: Size
    weight: float
    is_gift: bool
    label: bytes
    lines: list[Line]
    address: Address
    counts: dict[str, int] = field(default_factory=dict)
    note: str | None = None
    extra: Any = None
    open: Open | None = None
    follows: Order | None = None


app = App("warehouse")
numbers = app.map("numbers", int)
orders = app.map("orders", Order)
likes = EventualMap(app, "likes", PNCounter)
sold = Topic(app, "sold", int, key=lambda number: str(number % 50), partitions=3)
broken = Topic(app, "broken", int, partitions=1)

other_types = App("warehouse")
texts = other_types.map("numbers", str)
words = Topic(other_types, "broken", str, partitions=1)


@app.transactional
async def sell(txn: Transaction, number: int) -> None:
    txn.add(sold.event(number))
