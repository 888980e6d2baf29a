"""A version of a program keeps the fields that it does not know when it writes a value back."""

import dataclasses
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie._core.codec import Codec, UnknownFields, canonical, field_finder, fields_with_defaults


@dataclass(frozen=True)
class Maker:
    name: str


@dataclass(frozen=True)
class NewMaker:
    name: str
    country: str = ""


class Line(msgspec.Struct, frozen=True):
    sku: str
    count: int = 1


class NewLine(msgspec.Struct, frozen=True):
    sku: str
    count: int = 1
    note: str = ""


class Label(pydantic.BaseModel):
    text: str


class NewLabel(pydantic.BaseModel):
    text: str
    colour: str = ""


class Pair(msgspec.Struct, array_like=True):
    a: int


class NewPair(msgspec.Struct, array_like=True):
    a: int
    b: int = 0


@dataclass
class Article:
    name: str
    maker: Maker = Maker("")
    lines: list[Line] = field(default_factory=list)
    labels: dict[str, Label] = field(default_factory=dict)
    parts: frozenset[Maker] = frozenset()
    pair: Pair | None = None


@dataclass
class NewArticle:
    name: str
    maker: NewMaker = NewMaker("")
    lines: list[NewLine] = field(default_factory=list)
    labels: dict[str, NewLabel] = field(default_factory=dict)
    parts: frozenset[NewMaker] = frozenset()
    pair: NewPair | None = None
    price: int = 0


OLD: Codec[Any] = Codec(Article)
NEW: Codec[Any] = Codec(NewArticle)


def after(stored: NewArticle, change: Any) -> NewArticle:
    """Return what the new version reads after the old one has applied `change` to a value."""
    before = NEW.encode(stored)
    written = OLD.encode(change(OLD.decode(before)))
    result: NewArticle = NEW.decode(UnknownFields(OLD).keep(before, written))
    return result


ARTICLE = NewArticle(
    "tea",
    maker=NewMaker("Ada", "UK"),
    lines=[NewLine("a", 1, "first"), NewLine("b", 2, "second"), NewLine("c", 3, "third")],
    labels={"x": NewLabel(text="x", colour="red"), "y": NewLabel(text="y", colour="blue")},
    parts=frozenset({NewMaker("p", "FR"), NewMaker("q", "DE")}),
    pair=NewPair(1, 2),
    price=12,
)


def lines(*kept: Line) -> Any:
    return lambda old: dataclasses.replace(old, lines=list(kept))


@pytest.mark.parametrize(
    ("change", "differs"),
    [
        (lambda old: old, {}),
        (lambda old: dataclasses.replace(old, name="x"), {"name": "x"}),
        (lambda old: dataclasses.replace(old, maker=Maker("Eve")), {"maker": NewMaker("Eve", "UK")}),
        (lambda old: dataclasses.replace(old, pair=Pair(5)), {"pair": NewPair(5, 2)}),
        (lambda old: dataclasses.replace(old, pair=None), {"pair": None}),
        (
            lambda old: dataclasses.replace(old, labels={"y": Label(text="z")}),
            {"labels": {"y": NewLabel(text="z", colour="blue")}},
        ),
        (
            lambda old: dataclasses.replace(old, parts=frozenset({Maker("q")})),
            {"parts": {NewMaker("q", "DE")}},
        ),
        (lines(Line("b", 2)), {"lines": [NewLine("b", 2, "second")]}),
        (lines(Line("b", 9)), {"lines": [NewLine("b", 9, "second")]}),
        (
            lines(Line("c", 3), Line("a", 1), Line("new")),
            {"lines": [NewLine("c", 3, "third"), NewLine("a", 1, "first"), NewLine("new")]},
        ),
        (
            lines(Line("new"), Line("a", 1), Line("b", 5), Line("c", 3)),
            {
                "lines": [
                    NewLine("new"),
                    NewLine("a", 1, "first"),
                    NewLine("b", 5, "second"),
                    NewLine("c", 3, "third"),
                ]
            },
        ),
    ],
)
def test_an_old_version_preserves_unknown_fields_in_place(change: Any, differs: dict[str, Any]) -> None:
    assert after(ARTICLE, change) == dataclasses.replace(ARTICLE, **differs)


@pytest.mark.parametrize(
    ("change", "notes"),
    [
        (lambda lines: [Line("a", 9), *lines[1:]], ["first", "", "third"]),
        (lambda lines: lines[1:], ["", "third"]),
        (lambda lines: [Line("new"), *lines], ["", "first", "", "third"]),
    ],
)
def test_list_items_that_look_equal_to_an_old_version_keep_their_order(change: Any, notes: list[str]) -> None:
    stored = NewArticle("tea", lines=[NewLine("a", 1, "first"), NewLine("b"), NewLine("a", 1, "third")])
    changed = after(stored, lambda old: dataclasses.replace(old, lines=change(old.lines)))
    assert [line.note for line in changed.lines] == notes


LINES = st.lists(
    st.builds(NewLine, st.sampled_from("abcdef"), st.integers(0, 3), st.text(max_size=2)),
    unique_by=lambda line: line.sku,
)


@pytest.mark.ci
@given(LINES, st.integers(0, 9), st.sampled_from(["add", "remove", "change", "reverse"]))
def test_each_list_item_keeps_its_own_unknown_fields(stored: list[NewLine], at: int, kind: str) -> None:
    def change(old: Article) -> Article:
        at_ = at % (len(old.lines) + 1)
        if kind == "add":
            old.lines.insert(at_, Line("new", 7))
        elif kind == "reverse":
            old.lines.reverse()
        elif at_ < len(old.lines):
            line = old.lines.pop(at_)
            if kind == "change":
                old.lines.insert(at_, msgspec.structs.replace(line, count=line.count + 10))
        return old

    notes = {line.sku: line.note for line in stored} | {"new": ""}
    assert {line.sku: line.note for line in after(NewArticle("x", lines=stored), change).lines}.items() <= (
        notes.items()
    )


class Card(msgspec.Struct, tag=True):
    holder: str


class Cash(msgspec.Struct, tag=True):
    holder: str


class Ship(pydantic.BaseModel):
    kind: Literal["ship"] = "ship"
    name: str


class Truck(pydantic.BaseModel):
    kind: Literal["truck"] = "truck"
    name: str


class Trip(pydantic.BaseModel):
    by: Ship | Truck


@pytest.mark.parametrize(
    ("tp", "stored", "new", "result"),
    [
        (Card | Cash, {"type": "Card", "holder": "a", "cvc": 1}, Cash("a"), {"type": "Cash", "holder": "a"}),
        (
            Card | Cash,
            {"type": "Card", "holder": "a", "cvc": 1},
            Card("b"),
            {"type": "Card", "holder": "b", "cvc": 1},
        ),
        (
            Trip,
            {"by": {"kind": "ship", "name": "a", "x": 1}},
            Trip(by=Truck(kind="truck", name="a")),
            {"by": {"kind": "truck", "name": "a"}},
        ),
        (
            Trip,
            {"by": {"kind": "ship", "name": "a", "x": 1}},
            Trip(by=Ship(kind="ship", name="b")),
            {"by": {"kind": "ship", "name": "b", "x": 1}},
        ),
        (dict[str, int], {"a": 1, "b": 2}, {"a": 2}, {"a": 2}),
    ],
)
def test_an_object_of_another_class_inherits_no_unknown_fields(
    tp: Any, stored: Any, new: Any, result: Any
) -> None:
    written = msgspec.msgpack.decode(
        UnknownFields(Codec(tp)).keep(msgspec.msgpack.encode(stored), Codec(tp).encode(new))
    )
    assert written == result


def test_the_digest_of_arguments_is_the_same_in_a_version_with_more_fields() -> None:
    old = Article("a", lines=[Line("b")], labels={"c": Label(text="d")})
    new = NewArticle("a", lines=[NewLine("b")], labels={"c": NewLabel(text="d")})
    assert canonical(old) == canonical(new)
    assert canonical(old) != canonical(dataclasses.replace(new, price=1))
    assert canonical(old) != canonical(dataclasses.replace(old, name="b"))
    assert canonical(Card("a")) != canonical(Cash("a"))


class Moment(NamedTuple):
    at: int


class NewMoment(NamedTuple):
    at: int
    zone: str = "UTC"


@dataclass(frozen=True)
class Visit:
    moments: frozenset[Moment] = frozenset()
    pair: Pair | None = None


@dataclass(frozen=True)
class NewVisit:
    moments: frozenset[NewMoment] = frozenset()
    pair: NewPair | None = None
    maker: NewMaker = field(default_factory=lambda: NewMaker("nobody"))
    rooms: frozenset[str] = field(default_factory=frozenset)
    free: int | bool = 0


def test_defaults_are_omitted_at_any_depth() -> None:
    old = Visit(frozenset({Moment(1), Moment(2)}), Pair(3))
    new = NewVisit(frozenset({NewMoment(2), NewMoment(1)}), NewPair(3))
    assert canonical(old) == canonical(new)
    names = fields_with_defaults([new])
    assert names == ["country", "free", "maker", "number 2", "rooms"]
    sent = msgspec.msgpack.decode(Codec(NewVisit).encode(dataclasses.replace(new, moments=frozenset())))
    find = field_finder(OLD_VISIT.info, ignored=names)
    assert find is not None
    assert find(sent) is None
    for change in (
        {"maker": NewMaker("")},
        {"rooms": frozenset("a")},
        {"free": False},
        {"pair": NewPair(3, 1)},
    ):
        assert canonical(dataclasses.replace(new, **change)) != canonical(old)


OLD_VISIT: Codec[Any] = Codec(Visit)


class Checked(pydantic.BaseModel):
    name: str

    @pydantic.model_validator(mode="before")
    @classmethod
    def _see(cls, data: Any) -> Any:
        return data


@pytest.mark.parametrize(
    ("tp", "stored", "noted"),
    [
        (Maker, {"name": "a"}, False),
        (Maker, {"name": "a", "country": "UK"}, True),
        (NewMaker, {"name": "a"}, False),
        (set[str], ["b", "a", "c"], False),
        (Checked, {"name": "a", "country": "UK"}, True),
    ],
)
def test_only_entries_with_unknown_fields_are_tracked(tp: Any, stored: Any, noted: bool) -> None:
    codec: Codec[Any] = Codec(tp)
    unknown, encoded = UnknownFields(codec), msgspec.msgpack.encode(stored)
    unknown.note("key", encoded, codec.decode(encoded))
    assert ("key" in unknown.places) == noted
    unknown.note("key", codec.encode(codec.decode(encoded)), codec.decode(encoded))
    assert not unknown.places


def test_the_number_of_tracked_entries_with_unknown_fields_is_bounded() -> None:
    codec: Codec[Any] = Codec(Maker)
    unknown, encoded = UnknownFields(codec), msgspec.msgpack.encode({"name": "a", "country": "UK"})
    for number in range(10_005):
        unknown.note(str(number), encoded, Maker("a"))
    assert len(unknown.places) == 10_000
    assert "4" not in unknown.places
