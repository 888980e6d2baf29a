"""A `Literal` field identifies the class in a union, so data from another team may have unknown fields."""

import enum
import json
from dataclasses import dataclass
from typing import Any, Literal

import pydantic
import pytest

from coterie._core.codec import codec_for
from coterie.errors import InvalidArgument


@dataclass
class Line:
    sku: str


@dataclass
class Placed:
    type: Literal["placed", "created"]
    lines: list[Line]


@dataclass
class Cancelled:
    type: Literal["cancelled"] = "cancelled"


@dataclass
class Untagged:
    lines: list[Line]


@dataclass
class Short:
    version: Literal[1]
    order: str


@dataclass
class Long:
    version: Literal[1]
    order: str
    reason: str


class Kind(enum.StrEnum):
    PAID = "paid"
    REFUNDED = "refunded"


class Paid(pydantic.BaseModel):
    kind: Literal[Kind.PAID] = pydantic.Field(alias="eventType")


class Refunded(pydantic.BaseModel):
    kind: Literal[Kind.REFUNDED] = pydantic.Field(alias="eventType")


class Captured(pydantic.BaseModel):
    kind: Literal["captured"] = pydantic.Field(alias="eventType")
    line: Line


def read(tp: Any, **data: object) -> object:
    return codec_for(tp).decode_json(json.dumps(data), strict=False)  # As a topic does.


@pytest.mark.parametrize("tag", ["placed", "created"])
def test_unknown_fields_are_ignored_at_every_depth(tag: Any) -> None:
    value = read(Placed | Cancelled, type=tag, channel="web", lines=[{"sku": "tea", "gift": True}])
    assert value == Placed(tag, [Line("tea")])


def test_a_union_inside_a_container_ignores_them_too() -> None:
    assert read(dict[str, Placed | Cancelled], a={"type": "cancelled", "by": "ann"}) == {"a": Cancelled()}


def test_a_model_may_have_an_alias_and_an_enum_as_its_tag() -> None:
    union = Paid | Refunded | Captured
    captured = read(union, eventType="captured", cents=5, line={"sku": "tea", "gift": True})
    assert captured == Captured(eventType="captured", line=Line("tea"))
    assert type(read(union, eventType="refunded", cents=5)) is Refunded


def test_a_literal_that_the_classes_share_is_no_tag() -> None:
    assert read(Short | Long, version=1, order="A1", reason="late") == Long(1, "A1", "late")
    with pytest.raises(InvalidArgument, match="fits none"):
        read(Short | Long, version=1, order="A1", amount=5)


def test_a_literal_that_only_one_class_has_is_no_tag() -> None:
    with pytest.raises(InvalidArgument, match="fits none"):
        read(Placed | Untagged, type="placed", lines=[], amount=5)


def test_an_error_names_the_tag_or_the_field_that_is_wrong() -> None:
    with pytest.raises(InvalidArgument, match="None of Placed, Cancelled allows `type` 'refunded'"):
        read(Placed | Cancelled, type="refunded")
    with pytest.raises(InvalidArgument, match="missing required field `lines`"):
        read(Placed | Cancelled, type="placed")
