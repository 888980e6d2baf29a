"""Codecs: bad data of any kind is an invalid argument, and unsupported types are refused at once."""

import enum
import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie._core.codec import codec_for, is_immutable
from coterie.errors import InvalidArgument, InvalidConfiguration


class Model(pydantic.BaseModel):
    name: str
    sizes: list[int] = []


@pytest.mark.parametrize("tp", [int, Any, list[Any], dict[str, int], Model])
@given(data=st.binary(max_size=100))
def test_any_bytes_decode_to_a_value_or_raise_invalid_argument(tp: Any, data: bytes) -> None:
    codec = codec_for(tp)
    for decode in (codec.decode, codec.decode_json):
        with suppress(InvalidArgument):
            decode(data)


@pytest.mark.parametrize("tp", [Any, list[Any], dict[str, Any]])
def test_too_deep_a_value_is_an_invalid_argument(tp: Any) -> None:
    codec = codec_for(tp)
    data = b"\x81\xa1a" * 50_000 if tp == dict[str, Any] else b"\x91" * 50_000
    with pytest.raises(InvalidArgument, match="Stack overflow"):
        codec.decode(data)
    with pytest.raises(InvalidArgument, match="Stack overflow"):
        codec.decode_json(b'{"a":' * 50_000 if tp == dict[str, Any] else b"[" * 50_000)


@pytest.mark.parametrize(
    ("data", "says"),
    [
        ({}, "missing required argument|Field required"),
        ({"name": 3}, "valid string at `name`"),
        ({"name": "a", "sizes": ["x"]}, r"valid integer.* at `sizes\.0`"),
        ([], "valid dictionary"),
    ],
)
def test_an_invalid_model_error_names_the_field(data: object, says: str) -> None:
    with pytest.raises(InvalidArgument, match=says):
        codec_for(Model).decode(msgspec.msgpack.encode(data))


@pytest.mark.parametrize(
    "tp", [object, Callable[[], int], complex, list[object], dict[str, set[complex]], range]
)
def test_types_that_cannot_be_sent_are_refused(tp: Any) -> None:
    with pytest.raises(InvalidConfiguration, match="cannot be sent or stored"):
        codec_for(tp)


@dataclass(frozen=True)
class Order:
    quantity: int
    sizes: tuple[int, ...] = ()


class Place(NamedTuple):
    number: int


class Box(msgspec.Struct):
    inside: Any
    order: Order | None = None


WRONG: Any = "three"


@pytest.mark.parametrize(
    ("tp", "value", "where"),
    [
        (int, "three", "Expected `int`, got `str`"),
        (Order, Order(WRONG), r"`int`, got `str` - at `\$\.quantity`"),
        (Order, Order(1, (2, WRONG)), r"at `\$\.sizes\[1\]`"),
        (list[Order], [Order(WRONG)], r"at `\$\[0\]\.quantity`"),
        (Box | None, Box(1, Order(WRONG)), r"at `\$\.order\.quantity`"),
        (Place, Place(WRONG), "Expected `int`, got `str`"),
    ],
)
def test_an_instance_whose_fields_hold_something_else_is_refused(tp: Any, value: Any, where: str) -> None:
    with pytest.raises(InvalidArgument, match=where):
        codec_for(tp).validate(value)


@pytest.mark.parametrize(
    ("tp", "value"),
    [
        (Order, Order(3, (1, 2))),
        (Box | None, Box([1], Order(3))),
        (Place, Place(3)),
        (Model, Model(name="a")),
    ],
)
def test_an_instance_that_is_valid_is_returned_as_it_is(tp: Any, value: Any) -> None:
    assert codec_for(tp).validate(value) == value


@dataclass(frozen=True)
class Sealed:
    content: tuple[int, ...]


@pytest.mark.parametrize(
    ("value", "immutable"),
    [
        (1, True),
        ((1, None), True),
        (([1],), False),
        (frozenset("a"), True),
        ({"a": 1}, False),
        (bytearray(), False),
        (Model(name="a"), False),
        (Sealed((1,)), True),
        (Sealed([1]), False),  # type: ignore[arg-type] # the value counts, and not its annotation
    ],
)
def test_immutable_values_are_recognized(value: object, immutable: bool) -> None:
    assert is_immutable(value) is immutable


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
def test_json_refuses_non_finite_floats_instead_of_writing_null(value: float) -> None:
    codec = codec_for(dict[str, float | None])
    assert codec.encode_json({"a": None, "b": 1.5}) == b'{"a":null,"b":1.5}'
    with pytest.raises(ValueError, match="not JSON compliant"):
        codec.encode_json({"a": value})


def test_a_collection_may_hold_an_enum_of_numbers() -> None:
    color = enum.Enum("color", "RED GREEN")
    codec = codec_for(list[color])
    assert codec.validate([color.GREEN]) == [color.GREEN]
    with pytest.raises(InvalidArgument, match="not a valid"):
        codec.validate([7])


class Page[T](msgspec.Struct):
    items: list[T]


def test_a_generic_struct_can_be_encoded() -> None:
    codec = codec_for(Page[int])
    assert codec.decode(codec.encode(Page([1]))) == codec.decode_json(codec.encode_json(Page([1])))
    with pytest.raises(InvalidArgument):
        codec.decode(codec.encode(Page(["one"])))
