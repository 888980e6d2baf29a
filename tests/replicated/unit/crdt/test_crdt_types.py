"""How the mergeable types treat their users: drafts, errors, elements, sizes, and other versions."""

import sys
import tracemalloc
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Annotated, Any, NamedTuple, NewType

import msgspec
import pydantic
import pytest
from state_join import merge

from coterie._core.codec import codec_for
from coterie.errors import CorruptData, InvalidArgument, InvalidConfiguration
from coterie.replicated import AddWinsSet, Flag, MultiValue, PNCounter, Record, Register, RemoveWinsSet, crdt
from coterie.replicated.crdt import EMPTY, CrdtEntries, Delta, VersionVector, kind_of
from coterie.replicated.crdt.shapes import mismatch, shape_of
from coterie.services.http.schemas import Schemas


@dataclass
class Item:
    sku: str


@dataclass
class ColoredItem:
    sku: str
    color: str = ""


@dataclass
class PricedItem:
    sku: str
    price: int


@dataclass(frozen=True)
class Frozen:
    at: int = 0


class Model(pydantic.BaseModel):
    at: datetime


class Stats(Record):
    likes: PNCounter


class Post(Stats):
    body: Register[str]
    tags: AddWinsSet[Item]
    stats: Stats


class Loop(Record):
    next: Loop


class Key:
    """One key at one replica."""

    def __init__(self, tp: Any, writer: int = 1) -> None:
        self.kind, self.writer, self.entries, self.seen = kind_of(tp), writer, EMPTY, VersionVector()

    def write(self, make: Callable[[CrdtEntries, crdt.Dot], tuple[Delta | None, CrdtEntries]]) -> int:
        """Return the size of the delta."""
        dot = self.seen.next(self.writer)
        delta, self.entries = make(self.entries, dot)
        self.seen.add(dot)
        return len(delta.encode()) if delta else 0

    def update(self, fn: Callable[[Any], object]) -> int:
        return self.write(lambda entries, dot: self.kind.update(entries, fn, dot, 0))

    def put(self, value: object) -> Key:
        self.update(lambda draft: self.kind.assign(draft, value))
        return self

    def collect(self) -> int:
        return self.write(lambda entries, dot: crdt.collect(entries, dot, self.seen))

    def take(self, other: Key) -> Key:
        self.entries = merge(self.entries, self.seen, other.entries, other.seen)
        self.seen.join(other.seen)
        return self

    @property
    def value(self) -> Any:
        return self.kind.view(self.entries)


def test_only_an_open_draft_can_change() -> None:
    key, drafts = Key(Post).put({"likes": 1, "body": "a"}), list[Post]()
    before = key.value
    key.update(lambda post: (post.likes.add(), post.body.set("ab"), drafts.append(post)))
    for post in (key.value, *drafts):
        for change in (post.likes.add, post.body.clear, post.tags.clear):
            with pytest.raises(InvalidArgument, match="read-only snapshot"):
                change()
    with pytest.raises(ZeroDivisionError):
        key.update(lambda post: (post.likes.add(), post.body.set("c"), 1 / 0))
    assert (key.value.likes, key.value.body, before.likes, before.body) == (2, "ab", 1, "a")


async def _asynchronous(_: object) -> None: ...


@pytest.mark.parametrize(
    ("tp", "fn", "message"),
    [
        (PNCounter, _asynchronous, "must not be async"),
        (PNCounter, lambda c: c.value + 1, "did not change its draft"),
        (PNCounter, lambda _: Key(PNCounter).put(1).value, "did not change its draft"),
        (Flag, lambda f: not f.on, "did not change its draft"),
        (Register[list[int]], lambda _: [], "did not change its draft"),
        (Register[Any], lambda r: r.set({Frozen(): 1}), "annotate it as Frozen"),
        (PNCounter, lambda c: c.add(0.5), "must be an integer"),
        (PNCounter, lambda c: c.add(2**63), "64 bits"),
        (PNCounter, lambda _: PNCounter(), "cannot create"),
        (AddWinsSet[str], lambda s: s | {"a"}, "did not change its draft"),
        (AddWinsSet[str], lambda s: s.add(1), "not a valid str"),
        (Register[int], lambda r: r.set(2**70), "cannot store"),
        (Register[int], lambda r: setattr(r, "value", 1), None),
        (Stats, lambda s: setattr(s, "likes", 1), "cannot assign"),
        (Register[str], lambda r: r.set("\ud800"), "cannot store"),
    ],
)
def test_a_wrong_edit_is_refused(tp: Any, fn: Any, message: str | None) -> None:
    with pytest.raises(InvalidArgument if message else AttributeError, match=message):
        Key(tp).update(fn)


@pytest.mark.parametrize(
    ("tp", "message"),
    [
        (int, "cannot merge"),
        (AddWinsSet, "requires a type argument"),
        (Register[PNCounter], "do not merge"),
        (Record, "no fields"),
        (Loop, "contains itself"),
    ],
)
def test_a_wrong_declaration_is_refused(tp: Any, message: str) -> None:
    with pytest.raises(InvalidConfiguration, match=message):
        kind_of(tp)


@pytest.mark.parametrize(
    ("tp", "plain", "json"),
    [
        (PNCounter, 3, "3"),
        (Flag, True, "true"),
        (Register[bytes], b"a", '"YQ=="'),
        (Register[int], None, "null"),
        (MultiValue[str], "a", '["a"]'),
        (
            RemoveWinsSet[Model],
            [Model(at=datetime(2026, 1, 1, tzinfo=UTC))],
            '[{"at":"2026-01-01T00:00:00Z"}]',
        ),
        (MultiValue[dict[int, int]], {1: 2}, '[{"1":2}]'),
        (
            Post,
            {"body": "a", "tags": [Item("b")]},
            '{"likes":0,"body":"a","tags":[{"sku":"b"}],"stats":{"likes":0}}',
        ),
    ],
)
def test_a_value_travels_as_plain_data(tp: Any, plain: object, json: str) -> None:
    value, codec = Key(tp).put(plain).value, codec_for(tp)
    assert codec.encode_json(value).decode() == json
    assert codec.decode_json(json) == codec.decode(codec.encode(value)) == Key(tp).put(value).value == value
    assert Schemas([], [tp], for_protobuf=False).of_result(tp)


def test_a_set_reads_like_a_frozenset_and_equal_elements_are_one() -> None:
    value = Key(AddWinsSet[float]).put([1, 1.0, 2]).value
    assert (repr(value), value - {1}, {3} | value) == ("AddWinsSet({1.0, 2.0})", {2}, {1, 2, 3})
    assert value == {1, 2} != value & {1}
    assert "a" not in value
    assert len(Key(AddWinsSet[dict[str, int]]).put([{"a": 1, "b": 2}, {"b": 2, "a": 1}]).value) == 1


def test_operators_change_a_set_in_place() -> None:
    class Tagged(Record):
        tags: AddWinsSet[float]

    def change(tagged: Tagged) -> None:
        tagged.tags |= {0.0, 1, 2, 3}
        tagged.tags -= {-0.0}
        tagged.tags &= {0, 1, 2}
        tagged.tags ^= {2, 4}

    (key := Key(Tagged)).update(change)
    assert key.value.tags == {1, 4}


@pytest.mark.parametrize(
    ("tp", "read", "store"),
    [
        (Register, lambda r: r.value, "set"),
        (MultiValue, lambda m: m.values[0], "set"),
        (AddWinsSet, lambda s: next(iter(s)), "add"),
    ],
)
def test_an_element_that_is_changed_but_not_stored_is_refused(tp: Any, read: Any, store: str) -> None:
    key = Key(tp[list[float]])
    key.update(lambda draft: getattr(draft, store)([float("nan")]))
    with pytest.raises(InvalidArgument, match="in place"):
        key.update(lambda draft: read(draft).append(1))
    assert not key.update(lambda draft: read(draft).reverse())
    assert key.update(lambda draft: getattr(draft, store)(read(draft).__iadd__([1])))


def test_a_counter_that_overflows_concurrently_stays_exact_and_can_only_shrink() -> None:
    a, b, c = (Key(PNCounter, writer).put(2**62) for writer in (1, 2, 3))
    assert a.take(b).take(c).value == 3 * 2**62
    with pytest.raises(InvalidArgument, match="64 bits"):
        a.update(PNCounter.add)
    assert a.update(lambda counter: counter.add(-1))
    assert a.put(1).value == 1


def test_a_value_too_deep_for_this_process_does_not_block_the_log() -> None:
    sent = Delta((2, 1), ((b"m", (), b"\x91" * 100_000 + b"\0"),))
    key = Key(MultiValue[Any])
    key.entries = EMPTY.apply(Delta.decode(sent.dot, sent.encode()))
    with pytest.raises(CorruptData, match="delete the key"):
        list(key.value.values)
    assert key.put(1).value == [1]


Limited = NewType("Limited", Annotated[int, msgspec.Meta(ge=1)])


@dataclass
class Span:
    parts: list[Span]
    pages: Limited | tuple[int, int]


@pytest.mark.parametrize("tp", [Limited | tuple[int], dict[str, Span | None]])
def test_a_type_that_would_crash_msgspec_is_refused(tp: Any) -> None:
    with pytest.raises(InvalidConfiguration, match="use a NamedTuple"):
        kind_of(Register[tp])
    assert codec_for(Limited | NamedTuple("Pair", [("a", int)])).decode(b"\x91\x01") == (1,)


def test_elements_and_records_can_gain_fields() -> None:
    old = Key(AddWinsSet[Item]).put([Item("a")])
    new = Key(AddWinsSet[ColoredItem], 2).put([ColoredItem("a"), ColoredItem("b", "red")]).take(old)
    assert len(new.value) == 2
    old.take(new).update(lambda items: items.remove(Item("b")))
    assert list(new.take(old).value) == [ColoredItem("a")]
    with pytest.raises(CorruptData, match="missing required field `price`"):
        kind_of(AddWinsSet[PricedItem]).check(new.entries)

    post = Key(Post).put({"body": "kept"})
    post.take(Key(Stats, 2).take(post).put({"likes": 1}))
    assert (post.value.body, post.value.likes) == ("kept", 1)


@pytest.mark.parametrize(
    ("here", "there", "reason"),
    [
        (Post, Stats, ""),
        (Register[Item], Register[ColoredItem | None], ""),
        (PNCounter, Stats, "`value` is Counter here, but Record there"),
        (AddWinsSet[list[int]], AddWinsSet[list[str]], "`value[][]` is int here, but str there"),
        (Register[int | None], Register[str | None], "`value[]` is int | none here, but none | str there"),
        (Register[PricedItem], Register[Item], "`value[].price` exists only here, and has no default"),
    ],
)
def test_only_compatible_crdt_types_can_share_a_map(here: Any, there: Any, reason: str) -> None:
    ours, theirs = shape_of(kind_of(here)), shape_of(kind_of(there))
    assert (mismatch(ours, theirs), bool(mismatch(theirs, ours))) == (reason, bool(reason))


def test_small_keys_take_little_memory_and_large_sets_are_not_copied() -> None:
    assert sys.getsizeof(crdt.pack(Key(PNCounter, 2**61).put(5).entries)) < 60
    key = Key(AddWinsSet[int]).put(range(20_000))
    tracemalloc.start()
    size = key.update(lambda numbers: numbers.add(-1))
    allocated = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert size < 10
    assert allocated < 20_000
    assert key.write(crdt.delete) < 20
    assert not key.entries


def test_a_set_compares_dicts_with_keys_of_any_type() -> None:
    key = Key(AddWinsSet[dict[int, int]])
    key.update(lambda s: s.add({1: 2, 3: 4}))
    key.update(lambda s: s.add({3: 4, 1: 2}))
    assert list(key.value) == [{1: 2, 3: 4}]


def test_a_counter_prints_under_its_public_name() -> None:
    assert repr(Key(PNCounter).put(4).value) == "PNCounter(4)"
