"""A call in process and the same call over a wire do the same, for any signature and any values."""

import asyncio
import dataclasses
import sys
from collections.abc import AsyncIterator, Callable
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Any, NamedTuple, Optional
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from coterie.errors import CoterieError, InvalidConfiguration, RemoteError
from coterie.services.spec import describe

sys.path.append(str(Path(__file__).parents[3] / "services/integration/services"))
from service_place import open_place

pytestmark = pytest.mark.nightly


class Colour(Enum):
    RED = "red"
    BLUE = "blue"


@dataclasses.dataclass(frozen=True)
class Box[T]:
    inside: T


@dataclasses.dataclass(frozen=True)
class Labelled[T](Box[T]):
    """A subclass, of which callers may not send one in the place of a `Box`."""

    label: str = ""


class Mark(NamedTuple):
    at: datetime
    note: str = ""


Typed = tuple[Any, st.SearchStrategy[Any]]
"""A type, and its values."""

ZONES = (UTC, timezone(timedelta(hours=-5)), ZoneInfo("Europe/Berlin"), None)
MOMENTS = st.datetimes(datetime(1970, 1, 2), datetime(2100, 1, 1)).flatmap(  # noqa: DTZ001
    lambda when: st.sampled_from([when.replace(tzinfo=zone) for zone in ZONES])
)
ATOMS: list[Typed] = [
    (bool, st.booleans()),
    (int, st.integers(-(2**63), 2**64 - 1)),
    (float, st.floats(allow_nan=False) | st.integers(-9, 9)),
    (str, st.text(max_size=3)),
    (bytes, st.binary(max_size=3)),
    (datetime, MOMENTS),
    (date, st.dates()),
    (time, st.times()),
    (timedelta, st.timedeltas(timedelta(-9), timedelta(9))),
    (Decimal, st.decimals(allow_nan=False, allow_infinity=False)),
    (UUID, st.uuids()),
    (Colour, st.sampled_from(Colour)),
    (Mark, st.builds(Mark, MOMENTS)),
    (None, st.none()),
]
PYDANTIC: list[Typed] = [
    *ATOMS[:-2],
    (pydantic.HttpUrl, st.just(pydantic.HttpUrl("https://example.org/a"))),
    (pydantic.IPvAnyAddress, st.just("10.0.0.1")),
    (Path, st.just(Path("a") / "b")),
    (pydantic.SecretStr, st.just(pydantic.SecretStr("secret"))),
]


@st.composite
def typed(draw: Callable[[Any], Any], depth: int = 2) -> Typed:
    """Draw a type, and a strategy for its values."""
    kinds = ["atom"] + (
        ["list", "tuple", "dict", "option", "box", "object", "struct", "model"] if depth else []
    )
    kind = draw(st.sampled_from(kinds))
    if kind == "atom":
        return draw(st.sampled_from(ATOMS))
    if kind == "model":
        tp, values = draw(st.sampled_from(PYDANTIC))
        model: Any = pydantic.create_model("Model", field=(tp, ...), other=(list[tp], []))
        return model, values.map(lambda value: model(field=value))
    tp, values = draw(typed(depth - 1))
    if kind == "list":
        return list[tp], st.lists(values, max_size=2)
    if kind == "tuple":
        return tuple[tp, int], st.tuples(values, st.integers(0, 9))
    if kind == "dict":
        return dict[str, tp], st.dictionaries(st.text(max_size=2), values, max_size=2)
    if kind == "option":
        return Optional[tp], values | st.none()  # noqa: UP045 - `None | None` is an error
    if kind == "box":
        return Box[tp], values.map(Box) | values.map(Labelled)
    if kind == "object":
        cls: Any = dataclasses.make_dataclass("Object", [("field", tp)], frozen=draw(st.booleans()))
        return cls, values.map(cls)
    struct: Any = msgspec.defstruct("Record", [("field", tp)], array_like=draw(st.booleans()))
    return struct, values.map(struct)


def service_of(tp: Any) -> type:
    """Return a service that says what it was given, and gives it back in each way."""

    async def see(self: object, value: Any) -> Any:
        return repr(value)

    async def echo(self: object, value: Any) -> Any:
        return value

    async def twice(self: object, value: Any) -> AsyncIterator[Any]:
        yield value
        yield value

    see.__annotations__ = {"value": tp, "return": str}
    echo.__annotations__ = {"value": tp, "return": tp}
    twice.__annotations__ = {"value": tp, "return": AsyncIterator[tp]}
    return type("Echo", (), {"see": see, "echo": echo, "twice": twice})


async def outcome(kind: str, service: type, value: Any) -> list[str]:
    """Return what calls with `value` give, with the service in this process or behind a wire."""
    seen = []
    async with open_place(kind) as place:
        client: Any = await place.serve(service())
        for call in (client.see, client.echo, lambda value: anext(client.twice(value))):
            try:
                seen.append(repr(await call(value)))
            except CoterieError as error:
                kind_of = error.type_name if isinstance(error, RemoteError) else ""
                seen.append(f"{type(error).__name__} {kind_of} {error.message} {error.outcome}")
    return seen


@settings(deadline=None, max_examples=150)
@given(st.data())
def test_calls_behave_the_same_in_process_and_over_the_wire(data: st.DataObject) -> None:
    tp, values = data.draw(typed())
    service = service_of(tp)
    try:
        describe(service)
    except InvalidConfiguration:
        assume(False)
    wrong = data.draw(st.sampled_from([False, False, True]))
    value = data.draw(data.draw(typed())[1] if wrong else values)
    here = asyncio.run(outcome("here", service, value))
    assert here == asyncio.run(outcome("memory", service, value))
    if not wrong and "Labelled" not in repr(value):
        assert "Error" not in here[0], "the declaration was accepted, so a value of the type can be sent"
        assert "Invalid" not in here[0]
