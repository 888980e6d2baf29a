"""Fields that a type does not know are found, and no others."""

from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple, TypedDict

import msgspec
import pydantic
import pytest

from coterie._core.codec import Codec, field_finder
from coterie.errors import InvalidArgument


@dataclass
class Maker:
    name: str = ""


@dataclass
class Page[T]:
    items: list[T] = field(default_factory=list)


class Options(TypedDict, total=False):
    dry: bool


class Pair(NamedTuple):
    maker: Maker
    value: int = 0


class Sparse(msgspec.Struct, omit_defaults=True):
    sku: str = msgspec.field(name="SKU", default="")
    count: int = 1


class Row(msgspec.Struct, array_like=True):
    maker: Maker


class Card(msgspec.Struct, tag=True):
    number: str


class Cash(msgspec.Struct, tag=True):
    coins: int


class Hook(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(populate_by_name=True)

    url: pydantic.HttpUrl | None = pydantic.Field(None, alias="URL")
    maker: Maker | None = None


class Open(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(extra="allow")

    hook: Hook | None = None


class Renamed(pydantic.BaseModel):
    new: int = 0

    @pydantic.model_validator(mode="before")
    @classmethod
    def _read_old(cls, data: Any) -> Any:
        return {"new": data["old"]} if "old" in data else data


class Parsed(pydantic.BaseModel):
    maker: Maker

    @pydantic.field_validator("maker", mode="before")
    @classmethod
    def _parse(cls, data: Any) -> Any:
        return {"name": data} if isinstance(data, str) else data


class Makers(pydantic.RootModel[dict[str, Maker]]):
    pass


class Ship(pydantic.BaseModel):
    kind: Literal["ship"] = "ship"


class Truck(pydantic.BaseModel):
    kind: Literal["truck"] = "truck"
    axles: int = 2

    @pydantic.computed_field  # type: ignore[prop-decorator]
    @property
    def wheels(self) -> int:
        return 2 * self.axles


class Trip(pydantic.BaseModel):
    by: Ship | Truck


class Tree(msgspec.Struct):
    children: list[Tree] = []


CASES: list[tuple[Any, Any, tuple[str, str] | None]] = [
    (Maker, {"name": "a"}, None),
    (Maker, {"nme": "a"}, ("", "nme")),
    (Maker | None, {"nme": "a"}, ("", "nme")),
    (Maker | str | None, "a", None),
    (list[Maker] | None, [{}, {"x": 1}], ("[1]", "x")),
    (dict[str, Maker], {"any": {"x": 1}}, ("[...]", "x")),
    (tuple[int, Maker], [1, {"x": 1}], ("[1]", "x")),
    (set[str], ["a", "a"], None),
    (Page[Maker], {"items": [{"x": 1}]}, (".items[0]", "x")),
    (Options, {"dry": True}, None),
    (Options, {"wet": True}, ("", "wet")),
    (Pair, [{"x": 1}], ("[0]", "x")),
    (Sparse, {"SKU": "", "count": 1}, None),
    (Sparse, {"sku": "a"}, ("", "sku")),
    (Row, [{}], None),
    (Row, [{}, 1], ("", "number 2")),
    (Card | Cash, {"type": "Card", "number": "a"}, None),
    (Card | Cash, {"type": "Card", "number": "a", "coins": 1}, ("", "coins")),
    (Hook, {"URL": "http://a.example/", "maker": {}}, None),
    (Hook, {"url": "http://a.example/"}, None),
    (Hook, {"maker": {"x": 1}}, (".maker", "x")),
    (Open, {"other": {"x": 1}}, None),
    (Open, {"hook": {"x": 1}}, (".hook", "x")),
    (Renamed, {"old": 1}, None),
    (Parsed, {"maker": "a"}, None),
    (Parsed, {"maker": {"x": 1}}, (".maker", "x")),
    (Makers, {"a": {}}, None),
    (Makers, {"a": {"x": 1}}, ("[...]", "x")),
    (Trip, {"by": {"kind": "truck", "axles": 3}}, None),
    (Trip, {"by": {"kind": "truck", "x": 3}}, (".by", "x")),
    (Tree, {"children": [{"children": []}]}, None),
    (Tree, {"children": [{"children": [{"x": 1}]}]}, (".children[0].children[0]", "x")),
    (Any, {"a": [{"b": 1}]}, None),
]


@pytest.mark.parametrize(("tp", "data", "found"), CASES, ids=str)
def test_an_unknown_field_is_detected(tp: Any, data: Any, found: Any) -> None:
    codec: Codec[Any] = Codec(tp)
    codec.decode(msgspec.msgpack.encode(data))  # Decoding ignores it.
    find = field_finder(codec.info)
    assert (find and find(data)) == found
    text = msgspec.json.encode(data)
    if found is None:
        codec.decode_json(text)
    else:
        with pytest.raises(InvalidArgument, match=f"unknown field `{found[1]}`"):
            codec.decode_json(text)


MAKER = Maker("a")


@pytest.mark.parametrize(
    "value",
    [
        MAKER,
        Pair(MAKER, 1),
        Sparse("a", 2),
        Row(MAKER),
        Card("a"),
        Hook(URL="http://a.example/", maker=MAKER),
        Open(hook=Hook(), other=1),
        Renamed(new=1),
        Makers({"a": MAKER}),
        Trip(by=Truck()),
    ],
    ids=str,
)
def test_a_type_finds_no_unknown_fields_in_its_own_encoding(value: Any) -> None:
    codec: Codec[Any] = Codec(type(value))
    find = field_finder(codec.info)
    assert find is None or find(msgspec.msgpack.decode(codec.encode(value))) is None
    assert codec.decode_json(codec.encode_json(value)) == value
