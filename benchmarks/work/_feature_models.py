"""The orders of `_feature_values.py` as pydantic models."""

from datetime import datetime
from decimal import Decimal
from functools import cache
from uuid import UUID

from pydantic import BaseModel, Field

from ._feature_values import State, dicts


class AddressModel(BaseModel):
    street: str
    city: str
    country: str = "DE"
    floor: int | None = None


class CustomerModel(BaseModel):
    name: str = Field(min_length=1)
    address: AddressModel
    email: str | None = None


class PositionModel(BaseModel):
    title: str
    price: Decimal
    pieces: int = Field(default=1, gt=0)
    discount: Decimal | None = None


class OrderModel(BaseModel):
    id: UUID
    placed: datetime
    customer: CustomerModel
    positions: list[PositionModel]
    state: State = State.OPEN
    shipped: datetime | None = None
    labels: dict[str, str] = Field(default_factory=dict[str, str])


class Report(BaseModel):
    orders: list[OrderModel]


@cache
def report(count: int) -> Report:
    """Return a report of so many orders."""
    return Report.model_validate({"orders": dicts(count)})
