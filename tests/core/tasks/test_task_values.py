"""Arguments and results of tasks arrive as they were sent, or are refused."""

import math
from dataclasses import dataclass
from datetime import datetime
from typing import Annotated
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pytest
from pydantic import AfterValidator, BaseModel, ConfigDict, Field, RootModel

from coterie import App
from coterie.errors import InvalidArgument, InvalidConfiguration
from coterie.testing import Cluster

app = App("values")


class Address(BaseModel):
    model_config = ConfigDict(extra="forbid")
    city: str = ""
    zip_code: str | None = Field(default=None, alias="zip")


class Patch(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    name: str | None = None
    score: float = 0.0
    at: datetime | None = None
    homes: dict[str, list[Address]] = {}


class Addresses(RootModel[list[Address]]):
    pass


class Loose(BaseModel):
    name: str = None  # type: ignore[assignment]


class Lossy(BaseModel):
    greeting: Annotated[str, AfterValidator(lambda text: f"Dear {text}")] = ""
    hidden: int = Field(default=0, exclude=True)
    _private: int = 0


@dataclass
class Approve:
    by: str


@dataclass
class Reject:
    by: str
    reason: str = ""


class Safe(str):
    __slots__ = ()


Value = Patch | Addresses | Loose | Lossy | Approve | Reject | str | None


@app.task
async def echo(value: Value) -> Value:
    return value


@app.task
async def echo_patch(patch: Patch) -> Patch:
    return patch


@pytest.mark.parametrize(
    "patch",
    [
        Patch(name=None),
        Patch(homes={"a": [Address(city="Oslo"), Address(zip=None)]}),
        Patch(score=math.nan, at=datetime(2026, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Oslo"))),
    ],
)
async def test_a_model_keeps_which_fields_were_set(patch: Patch) -> None:
    async with Cluster(app, nodes=1):
        got = await echo_patch(patch)
    assert (got.id, got.model_fields_set) == (patch.id, patch.model_fields_set)
    assert got.model_dump(exclude_unset=True, include={"homes"}) == patch.model_dump(
        exclude_unset=True, include={"homes"}
    )


VALUES = [
    Approve("a"),
    Reject("a"),
    Patch(name="a"),
    Addresses([Address()]),
    Loose(),
    Lossy(),
    Safe("a"),
    None,
]


def check_same(got: Value, value: Value) -> None:
    assert got == value
    assert type(got) is (str if isinstance(value, str) else type(value))
    if isinstance(got, BaseModel) and isinstance(value, BaseModel):
        assert got.model_dump(exclude_unset=True) == value.model_dump(exclude_unset=True)


@pytest.mark.parametrize("value", VALUES)
async def test_each_member_of_a_union_arrives_as_itself(value: Value) -> None:
    async with Cluster(app, nodes=1):
        check_same(await echo(value), value)


async def test_a_batch_takes_and_returns_unions() -> None:
    values: list[Value] = [Approve("a"), Reject("a"), Patch(name="a"), None]
    async with Cluster(app, nodes=1):
        assert [each async for each in (await echo.map(values)).results()] == values


async def test_a_model_that_would_arrive_changed_is_refused() -> None:
    private = Lossy()
    private._private = 1
    async with Cluster(app, nodes=1):
        for name, model in {
            "greeting": Lossy(greeting="Ann"),
            "": Lossy(hidden=1),
            "_private": private,
        }.items():
            with pytest.raises(InvalidArgument, match=f"{name}` would not arrive as it was sent"):
                await echo(model)


def test_a_default_that_does_not_fit_is_refused_at_the_declaration() -> None:
    async def rebuild(feeds: list[str] = None) -> None: ...  # type: ignore[assignment]  # noqa: RUF013

    with pytest.raises(InvalidConfiguration, match="the default of `feeds` is not a valid list"):
        App("defaults").task(rebuild)
