"""Draws types and their values, and says for each value what must arrive, without asking the codec."""

import dataclasses
import datetime as dt
import enum
import ipaddress
import itertools
import math
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable
from decimal import Decimal
from operator import mul
from pathlib import Path, PurePosixPath
from types import MappingProxyType
from typing import Annotated, Any, Literal, NamedTuple, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import numpy as np
import pydantic
from hypothesis import strategies as st

from coterie import store_as

REASONS = {
    "no annotation": "annotate it as",
    "subclass": "would arrive as its base class",
    "changed when read": r"__post_init__|changed by a validator",
    "another type": r"would arrive as a|Expected `",
    "undeclared key": "would arrive without",
}
"""The reasons for which a write may be refused, each with what the error must say."""


class Drawn(NamedTuple):
    """A value, what must arrive in its place, and the reasons for which it may be refused instead."""

    sent: Any
    expected: Any
    reasons: frozenset[str] = frozenset()


@dataclasses.dataclass(frozen=True)
class Kind:
    """A type, and the strategy for its values."""

    type: Any
    values: st.SearchStrategy[Drawn] = dataclasses.field(repr=False)
    fits_models: bool = True
    """Whether pydantic takes the type for a field."""
    may_be_none: bool = False


class Money:
    """A class of another library, which has neither fields that Coterie knows nor `==`."""

    def __init__(self, amount: Decimal, currency: str) -> None:
        self.amount, self.currency = amount, currency


store_as(Money, tuple[Decimal, str], dump=lambda it: (it.amount, it.currency), load=lambda pair: Money(*pair))


class SafeText(str):
    __slots__ = ()


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Size(enum.IntEnum):
    SMALL = 1


@dataclasses.dataclass
class Box[T]:
    content: T


class Model(pydantic.BaseModel, arbitrary_types_allowed=True):
    pass


class Page[T](Model):
    items: list[T]


_numbers = itertools.count()


def _name(prefix: str) -> str:
    return f"{prefix}{next(_numbers)}"


def kept(values: st.SearchStrategy[Any]) -> st.SearchStrategy[Drawn]:
    return values.map(lambda value: Drawn(value, value))


def becomes(values: st.SearchStrategy[Any], convert: Callable[[Any], Any]) -> st.SearchStrategy[Drawn]:
    return values.map(lambda value: Drawn(value, convert(value)))


def doubtful(values: st.SearchStrategy[Any], reason: str) -> st.SearchStrategy[Drawn]:
    return values.map(lambda value: Drawn(value, value, frozenset({reason})))


def mostly(usual: st.SearchStrategy[Drawn], rare: st.SearchStrategy[Drawn]) -> st.SearchStrategy[Drawn]:
    return st.integers(0, 11).flatmap(lambda number: rare if number == 11 else usual)


def built(parts: list[Drawn], send: Callable[[list[Any]], Any], expect: Any = None) -> Drawn:
    """Return the value that `send` makes of some parts. `expect` makes what must arrive, if that differs."""
    reasons = frozenset().union(*(part.reasons for part in parts))
    return Drawn(
        send([part.sent for part in parts]), (expect or send)([part.expected for part in parts]), reasons
    )


INTS = st.integers(-(2**63), 2**63 - 1)
TEXTS = st.text(max_size=8)
DECIMALS = st.decimals(allow_nan=False, allow_infinity=False, min_value=-(10**12), max_value=10**12)
ZONES = st.sampled_from(
    [None, dt.UTC, dt.timezone(dt.timedelta(hours=-3, minutes=-30)), ZoneInfo("Europe/Berlin")]
)
MOMENTS = st.datetimes(dt.datetime(1950, 1, 1), dt.datetime(2200, 1, 1), timezones=ZONES)  # noqa: DTZ001
TIMES = st.times(timezones=st.sampled_from([None, dt.UTC, dt.timezone(dt.timedelta(hours=2))]))
DURATIONS = st.timedeltas(dt.timedelta(days=-(10**5)), dt.timedelta(days=10**5))
PATHS = st.sampled_from(["a", "/srv/ü b.txt", "../c"]).map(Path)
MONEY = st.builds(Money, DECIMALS, st.sampled_from(["EUR", "USD"]))
ARRAYS = st.builds(
    lambda rows, dtype: np.arange(rows * 2).astype(dtype).reshape(rows, 2),
    st.integers(0, 3),
    st.sampled_from(["int8", "float32", ">u4", "bool", "datetime64[D]", "U3"]),
)
_HASHABLE = st.one_of(INTS, TEXTS, st.uuids(), st.dates(), DECIMALS, st.tuples(INTS, st.uuids()))
_STANDARD = st.one_of(
    *(st.none(), st.booleans(), INTS, st.floats(), TEXTS, st.binary(max_size=4), st.decimals(), st.uuids()),
    *(st.dates(), MOMENTS, TIMES, DURATIONS, PATHS, PATHS.map(PurePosixPath)),
    *(
        st.sets(_HASHABLE, max_size=3),
        st.frozensets(_HASHABLE, max_size=3),
        st.builds(ipaddress.IPv4Address, st.just(7)),
    ),
)


def _untyped_containers(parts: st.SearchStrategy[Drawn]) -> st.SearchStrategy[Drawn]:
    lists = st.lists(parts, max_size=3)
    keys = st.lists(_HASHABLE, min_size=3, max_size=3, unique=True)
    return st.one_of(
        lists.map(lambda items: built(items, list)),
        lists.map(lambda items: built(items, tuple, list)),
        lists.map(lambda items: built(items, deque)),
        st.builds(
            lambda items, keys: built(items, lambda held: dict(zip(keys, held, strict=False))), lists, keys
        ),
    )


_UNTYPED_LEAVES = mostly(
    st.one_of(
        kept(_STANDARD),
        kept(MONEY | ARRAYS | st.just(pydantic.HttpUrl("https://shop.example/a"))),
        becomes(TEXTS.map(SafeText), str.__str__) | becomes(st.just(Size.SMALL), int),
    ),
    doubtful(st.sampled_from([Colour.RED, Box(1), Page[int](items=[])]), "no annotation"),
)
ANY = Kind(Any, st.recursive(_UNTYPED_LEAVES, _untyped_containers, max_leaves=4), False, may_be_none=True)
ANY_IN_MODELS = Kind(Any, kept(_STANDARD | st.dictionaries(TEXTS, _STANDARD, max_size=2)), may_be_none=True)
SCALARS = [
    Kind(int, kept(INTS)),
    Kind(bool, kept(st.booleans())),
    Kind(float, kept(st.floats())),
    Kind(str, kept(TEXTS)),
    Kind(bytes, kept(st.binary(max_size=4))),
    Kind(Decimal, kept(DECIMALS)),
    Kind(UUID, kept(st.uuids())),
    Kind(dt.date, kept(st.dates())),
    Kind(dt.datetime, kept(MOMENTS)),
    Kind(dt.time, kept(TIMES)),
    Kind(dt.timedelta, kept(DURATIONS)),
    Kind(Path, kept(PATHS)),
    Kind(Colour, kept(st.sampled_from(Colour))),
    Kind(Literal["a", 1], kept(st.sampled_from(["a", 1]))),
    Kind(int | Decimal, kept(INTS | DECIMALS)),
    Kind(float | Decimal, kept(st.floats() | DECIMALS)),
    Kind(Money, kept(MONEY)),
    Kind(np.ndarray, kept(ARRAYS)),
    ANY_IN_MODELS,
]
_LOOSE = [
    Kind(float, becomes(st.integers(-99, 99) | st.floats(width=32).map(np.float32), float), False),
    Kind(
        str,
        mostly(becomes(TEXTS.map(SafeText), str.__str__), doubtful(DECIMALS | st.uuids(), "another type")),
        False,
    ),
    Kind(UUID, becomes(st.uuids().map(str), UUID), False),
    Kind(
        Annotated[int, msgspec.Meta(ge=0)],
        mostly(kept(st.integers(0, 9)), doubtful(st.just(-1), "another type")),
        False,
    ),
    Kind(Decimal, becomes(st.floats(-9, 9), lambda number: Decimal(str(number))), False),
]
"""Types whose values are converted on their way, or that only Coterie knows."""
_KEYS = [each for each in SCALARS if each.type in {int, str, UUID, dt.date, Colour}]


def list_of(item: Kind) -> Kind:
    lists = st.builds(mul, st.lists(item.values, max_size=3), st.sampled_from([1, 1, 8]))
    return Kind(list[item.type], lists.map(lambda items: built(items, list)), item.fits_models)


def list_from_tuples(item: Kind) -> Kind:
    lists = st.lists(item.values, max_size=3)
    return Kind(list[item.type], lists.map(lambda items: built(items, tuple, list)), False)


def pair_of(first: Kind, second: Kind) -> Kind:
    pairs = st.tuples(first.values, second.values).map(lambda items: built(list(items), tuple))
    return Kind(tuple[first.type, second.type], pairs, first.fits_models and second.fits_models)


def set_of(member: Kind) -> Kind:
    return Kind(
        frozenset[member.type], kept(st.frozensets(member.values.map(lambda it: it.sent), max_size=3))
    )


def dict_of(key: Kind, held: Kind, make: Callable[[dict[Any, Any]], Any]) -> Kind:
    def drawn(given: dict[Any, Drawn]) -> Drawn:
        def as_dict(values: list[Any]) -> dict[Any, Any]:
            return dict(zip(given, values, strict=True))

        return built([*given.values()], lambda values: make(as_dict(values)), as_dict)

    values = st.dictionaries(key.values.map(lambda it: it.sent), held.values, max_size=2).map(drawn)
    return Kind(dict[key.type, held.type], values, held.fits_models and make is dict)


def optional(kind: Kind) -> Kind:
    if kind.may_be_none:
        return kind
    return Kind(kind.type | None, kind.values | kept(st.none()), kind.fits_models, may_be_none=True)


def box_of(content: Kind) -> Kind:
    return Kind(Box[content.type], content.values.map(lambda it: built([it], lambda held: Box(*held))), False)


def _fields(kinds: list[Kind]) -> list[tuple[str, Any]]:
    return [(f"field{at}", kind.type) for at, kind in enumerate(kinds)]


def _instances(kinds: list[Kind], make: Callable[..., Any]) -> st.SearchStrategy[Drawn]:
    names = [name for name, _ in _fields(kinds)]
    parts = st.tuples(*(kind.values for kind in kinds))
    return parts.map(
        lambda held: built(list(held), lambda values: make(**dict(zip(names, values, strict=True))))
    )


def _because(drawn: st.SearchStrategy[Drawn], reason: str) -> st.SearchStrategy[Drawn]:
    return drawn.map(lambda it: it._replace(reasons=it.reasons | {reason}))


def _normalize(record: Any) -> None:
    record.note = record.note.strip().lower()


def _change(record: Any) -> None:
    record.note += "!"


def dataclass_of(kinds: list[Kind], post_init: Any, options: dict[str, bool], *, is_struct: bool) -> Kind:
    fields = [*_fields(kinds), ("note", str, " A Note")]
    namespace = {"__post_init__": post_init} if post_init else {}
    if is_struct:
        cls = msgspec.defstruct(_name("Struct"), fields, namespace=namespace, **options)
        subclass = msgspec.defstruct(_name("Derived"), [("more", int, 1)], bases=(cls,))
    else:
        cls = dataclasses.make_dataclass(_name("Record"), fields, namespace=namespace, **options)
        subclass = dataclasses.make_dataclass(_name("Derived"), [("more", int, 1)], bases=(cls,))
    values = mostly(_instances(kinds, cls), _because(_instances(kinds, subclass), "subclass"))
    return Kind(cls, _because(values, "changed when read") if post_init is _change else values, False)


def named_tuple_of(kinds: list[Kind]) -> Kind:
    cls = NamedTuple(_name("Row"), _fields(kinds))
    return Kind(cls, _instances(kinds, cls), False)


def typed_dict_of(kinds: list[Kind]) -> Kind:
    with_more = _instances(kinds, lambda **fields: {**fields, "more": 1})
    values = mostly(_instances(kinds, dict), _because(with_more, "undeclared key"))
    return Kind(TypedDict(_name("Fields"), dict(_fields(kinds))), values, False)


def model_of(kinds: list[Kind], validator: Callable[[str], str] | None, *, sets_note: bool) -> Kind:
    note = Annotated[str, pydantic.AfterValidator(validator)] if validator else str
    cls = pydantic.create_model(_name("Model"), __base__=Model, note=(note, "a note"), **dict(_fields(kinds)))
    subclass = pydantic.create_model(_name("Derived"), __base__=cls, more=(int, 1))
    given = {"note": " A Note"} if sets_note else {}
    values = mostly(
        _instances(kinds, lambda **fields: cls(**fields, **given)),
        _because(_instances(kinds, lambda **fields: subclass(**fields, **given)), "subclass"),
    )
    return Kind(cls, _because(values, "changed when read") if validator is _exclaim else values)


def _exclaim(text: str) -> str:
    return f"{text}!"


def page_of(item: Kind) -> Kind:
    cls = Page[item.type]
    return Kind(cls, list_of(item).values.map(lambda it: built([it], lambda held: cls(items=held[0]))))


def union_of(members: list[Kind]) -> Kind:
    first, second = members
    return Kind(first.type | second.type, first.values | second.values, False)


def _for_models(parts: st.SearchStrategy[Kind]) -> st.SearchStrategy[Kind]:
    dicts = st.builds(dict_of, st.sampled_from(_KEYS), parts, st.just(dict))
    return st.one_of(
        parts.map(list_of), parts.map(optional), st.builds(pair_of, parts, parts), dicts, _models(parts)
    )


def _models(parts: st.SearchStrategy[Kind]) -> st.SearchStrategy[Kind]:
    validators = st.sampled_from([None, None, str.strip, _exclaim])
    return st.builds(model_of, st.lists(parts, max_size=3), validators, sets_note=st.booleans())


def _dataclasses(parts: st.SearchStrategy[Kind], *, is_struct: bool = False) -> st.SearchStrategy[Kind]:
    options = [
        {},
        {"eq": False},
        *([{"array_like": True}, {"omit_defaults": True}, {"tag": True}] if is_struct else [{"slots": True}]),
    ]
    hooks = st.sampled_from([None, None, _normalize, _change])
    return st.builds(
        dataclass_of,
        st.lists(parts, max_size=3),
        hooks,
        st.sampled_from(options),
        is_struct=st.just(is_struct),
    )


def _composed(parts: st.SearchStrategy[Kind]) -> st.SearchStrategy[Kind]:
    fields = st.lists(parts, min_size=1, max_size=3)
    mappings = st.sampled_from(
        [dict, OrderedDict, frozendict, MappingProxyType, lambda given: defaultdict(int, given)]
    )
    return st.one_of(
        *(parts.map(each) for each in (list_of, list_from_tuples, optional, box_of)),
        *(fields.map(each) for each in (named_tuple_of, typed_dict_of)),
        *(_dataclasses(parts), _dataclasses(parts, is_struct=True)),
        st.builds(pair_of, parts, parts),
        st.builds(dict_of, st.sampled_from(_KEYS), parts, mappings),
    )


_SIMPLE = st.sampled_from(SCALARS) | st.sampled_from(_KEYS).map(set_of)
_IN_MODELS = st.recursive(_SIMPLE, _for_models, max_leaves=3)
_MODELS = _models(_IN_MODELS) | _IN_MODELS.map(page_of)
_NESTED = st.recursive(
    st.one_of(_SIMPLE, st.just(ANY), st.sampled_from(_LOOSE), _MODELS), _composed, max_leaves=4
)
_UNIONS = st.lists(_dataclasses(_NESTED) | _models(_IN_MODELS), min_size=2, max_size=2).map(union_of)
KINDS = st.one_of(_NESTED, _NESTED, st.just(ANY), _MODELS, _UNIONS, _UNIONS.map(list_of))


def with_values(count: int) -> st.SearchStrategy[tuple[Kind, list[Drawn]]]:
    """Draw a type, and this many of its values."""
    return KINDS.flatmap(
        lambda kind: st.tuples(st.just(kind), st.lists(kind.values, min_size=count, max_size=count))
    )


def described(value: Any) -> Any:
    """Return plain data that is equal for two values exactly if they have the same types and content."""
    cls = type(value)
    if isinstance(value, pydantic.BaseModel):
        return cls, described(vars(value)), sorted(value.model_fields_set)
    if dataclasses.is_dataclass(value):
        return cls, [described(getattr(value, field.name)) for field in dataclasses.fields(value)]
    if isinstance(value, msgspec.Struct):
        return cls, described(msgspec.structs.astuple(value))
    if isinstance(value, (dict, frozendict)):
        return cls, [described(item) for item in value.items()]
    if isinstance(value, (list, tuple, deque)):
        return cls, [described(item) for item in value]
    if isinstance(value, (set, frozenset)):
        return cls, sorted(repr(described(member)) for member in value)
    return cls, _content_of(value)


def _content_of(value: Any) -> Any:
    if isinstance(value, Money):
        return described(vars(value))
    if isinstance(value, np.ndarray):
        return value.dtype, value.shape, value.tobytes()
    if isinstance(value, (dt.datetime, dt.time)):
        return value.isoformat()
    return "nan" if isinstance(value, float) and math.isnan(value) else repr(value)
