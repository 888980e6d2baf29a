"""Whatever `publish` accepts is read back equal, in every format. Types and values are generated."""

import itertools
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import IntEnum, StrEnum
from pathlib import PurePosixPath
from typing import Any
from uuid import UUID

import msgspec
import pydantic
import pytest
from google.protobuf import (
    descriptor_pb2,
    descriptor_pool,
    duration_pb2,
    json_format,
    message_factory,
    struct_pb2,
    timestamp_pb2,
    wrappers_pb2,
)
from virtual import deploy, virtual

from coterie import App
from coterie.errors import InvalidArgument, InvalidConfiguration
from coterie.events import Avro, CloudEvents, Format, Json, Protobuf, Topic
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

REGISTRY = "http://registry.invalid"
FORMATS = ["msgpack", "json", "cloudevents", "avro", "protobuf"]
NOON = datetime(2026, 12, 1, 12, tzinfo=UTC)
LOCAL = datetime(1969, 7, 20, 21, 17, 40, 5000, tzinfo=timezone(timedelta(hours=1)))
ID = UUID(int=2**100 + 7)
Field: Any = descriptor_pb2.FieldDescriptorProto


class Size(IntEnum):
    SMALL = 0
    LARGE = 1


class Name(StrEnum):
    SMALL = "SMALL"
    LARGE = "LARGE"


@dataclass
class Kind:
    """A type, its counterparts in schemas, values that every format carries, and values that some lose."""

    type: Any
    avro: Any
    proto: str
    good: Sequence[Any]
    risky: Sequence[Any] = ()
    label: str = ""
    """`optional`, `repeated` or `map`."""


def logical(base: str, name: str, /, **more: object) -> dict[str, object]:
    return {"type": base, "logicalType": name, **more}


SIZE = {"type": "enum", "name": "Size", "symbols": ["SMALL", "LARGE"]}
MILLIS = logical("long", "timestamp-millis")
PRICE = logical("bytes", "decimal", precision=9, scale=2)
TIMESTAMP = ".google.protobuf.Timestamp"
DURATION = ".google.protobuf.Duration"
SPANS = [timedelta(0), timedelta(days=40, milliseconds=5)]
SCALARS = [
    Kind(bool, "boolean", "bool", [True, False]),
    Kind(int, "int", "int32", [0, -(2**31)], [2**31, 1.5]),
    Kind(int, "long", "int64", [0, 2**63 - 1], [2**63, 2**70]),
    Kind(int, "long", ".google.protobuf.Int64Value", [0, -(2**60) - 1]),
    Kind(int, MILLIS, "sint64", [0, -1, 1_800_000_000_123], [2**62]),
    Kind(int, logical("long", "local-timestamp-micros"), "fixed64", [0, 1_800_000_000_123_456]),
    Kind(int, logical("int", "date"), "uint32", [0, 20_000]),
    Kind(int, logical("int", "time-millis"), "int32", [0, 86_399_999], [86_400_000]),
    Kind(float, "double", "double", [0.0, 0.1, -1e300], [float("inf"), 2**53 + 1]),
    Kind(float, "float", "float", [0.0, 1.5], [0.1, 0.10000000149011612, 1e300]),
    Kind(str, "string", "string", ["", "null", "é\0😀"], ["\ud800"]),
    Kind(str, logical("string", "uuid"), "string", [str(ID)], [ID.hex, "no id"]),
    Kind(str, SIZE, ".Size", ["SMALL", "LARGE"], ["HUGE"]),
    Kind(bytes, "bytes", "bytes", [b"", b"abcd"], [b"\xfb\xff\xfe"]),
    Kind(UUID, logical("string", "uuid"), "string", [ID]),
    Kind(UUID, logical("fixed", "uuid", name="Id", size=16), "string", [ID]),
    Kind(UUID, "string", "string", [ID]),
    Kind(Decimal, PRICE, "string", [Decimal(0), Decimal("-9.95")], [Decimal("0.001"), Decimal("1e30")]),
    Kind(Decimal, "string", "string", [Decimal("0.1234567890123456789012345678901")]),
    Kind(Decimal, "double", "double", [Decimal("1.5")], [Decimal("0.1234567890123456789")]),
    Kind(
        datetime, MILLIS, TIMESTAMP, [NOON, LOCAL], [NOON.replace(microsecond=1), NOON.replace(tzinfo=None)]
    ),
    Kind(datetime, "string", "string", [LOCAL], [NOON.replace(tzinfo=timezone(timedelta(seconds=61)))]),
    Kind(date, logical("int", "date"), "string", [date.min, date.max]),
    Kind(date, "string", "string", [NOON.date()]),
    Kind(time, logical("long", "time-micros"), "string", [time.max], [time(1, tzinfo=UTC)]),
    Kind(timedelta, "string", DURATION, [*SPANS, timedelta(microseconds=-1)], [timedelta.max]),
    Kind(
        timedelta, logical("fixed", "duration", name="Span", size=12), "string", SPANS, [timedelta(0, 0, 1)]
    ),
    Kind(Size, "int", ".Size", list(Size)),
    Kind(Name, SIZE, ".Size", list(Name)),
]
ANYTHING = Kind(
    Any, ["null", "string", "double"], ".google.protobuf.Value", ["a", 1.5, None], [ID, NOON, b"a"]
)


class Schemas:
    """Builds record types together with their Avro schemas and their Protobuf messages."""

    def __init__(self) -> None:
        self._pool = descriptor_pool.DescriptorPool()
        self._file = descriptor_pb2.FileDescriptorProto(name="made.proto", syntax="proto3")
        self._is_in_pool = False
        self._numbers = itertools.count()
        for module in (duration_pb2, struct_pb2, timestamp_pb2, wrappers_pb2):
            self._pool.AddSerializedFile(module.DESCRIPTOR.serialized_pb)
            self._file.dependency.append(module.DESCRIPTOR.name)
        sizes = self._file.enum_type.add(name="Size")
        for size in Size:
            sizes.value.add(name=size.name, number=size)

    def record(self, kinds: Sequence[Kind], style: str = "dataclass", defaults: Sequence[Any] = ()) -> Kind:
        """Return a record with the fields `f0`, `f1` and so on. The last fields have the `defaults`."""
        name = f"Record{next(self._numbers)}"
        fields = {f"f{index}": kind for index, kind in enumerate(kinds)}
        message = self._file.message_type.add(name=name)
        for each, kind in fields.items():
            _add_field(message, each, kind)
        cls = _make_class(name, fields, style, dict(zip(reversed(fields), reversed(defaults), strict=False)))
        avro_fields = [{"name": each, "type": self._renamed(kind.avro)} for each, kind in fields.items()]
        first = {each: kind.good[0] for each, kind in fields.items()}
        build = cls.model_construct if style == "model" else cls
        good = [build(**first | {each: one}) for each, kind in fields.items() for one in kind.good]
        risky = [build(**first | {each: one}) for each, kind in fields.items() for one in kind.risky]
        return Kind(cls, {"type": "record", "name": name, "fields": avro_fields}, f".{name}", good, risky)

    def _renamed(self, schema: Any) -> Any:
        """Give each enum and each fixed type a name of its own."""
        if isinstance(schema, list):
            return [self._renamed(each) for each in schema]
        if not isinstance(schema, dict) or schema["type"] == "record":
            return schema
        inner = {part: self._renamed(schema[part]) for part in ("items", "values") if part in schema}
        return schema | inner | ({"name": f"Named{next(self._numbers)}"} if "name" in schema else {})

    def message(self, record: Kind) -> Any:
        if not self._is_in_pool:
            self._pool.Add(self._file)
            self._is_in_pool = True
        return message_factory.GetMessageClass(self._pool.FindMessageTypeByName(record.proto[1:]))

    def topic(self, record: Kind, name: str, app: App | None = None) -> Topic[Any]:
        formats: dict[str, Callable[[], Format | None]] = {
            "msgpack": lambda: None,
            "json": Json,
            "cloudevents": lambda: CloudEvents("/shop", "made"),
            "avro": lambda: Avro(REGISTRY, schema=record.avro),
            "protobuf": lambda: Protobuf(REGISTRY, self.message(record)),
        }
        return Topic(app or App("shop"), record.proto[1:], record.type, partitions=1, format=formats[name]())


def _make_class(name: str, fields: dict[str, Kind], style: str, defaults: dict[str, Any]) -> Any:
    if style == "model":
        declared: Any = {each: (kind.type, defaults.get(each, ...)) for each, kind in fields.items()}
        return pydantic.create_model(name, **declared)
    specs: list[Any] = []
    for each, kind in fields.items():
        default = [defaults[each]] if each in defaults else []
        specs.append((each, kind.type, *default))
    if style == "struct":
        return msgspec.defstruct(name, specs, omit_defaults=True)
    return make_dataclass(name, specs)


def _add_field(message: Any, name: str, kind: Kind) -> None:
    added = message.field.add(name=name, number=len(message.field) + 1, label=Field.LABEL_OPTIONAL)
    if kind.label == "map":
        entry = message.nested_type.add(name=f"{name.title()}Entry")
        entry.options.map_entry = True
        _add_field(entry, "key", Kind(str, "", "string", []))
        _add_field(entry, "value", Kind(kind.type, "", kind.proto, []))
        added.type_name = f".{message.name}.{entry.name}"
    elif kind.proto.startswith("."):
        added.type_name = kind.proto
    else:
        added.type = getattr(Field, f"TYPE_{kind.proto.upper()}")
    if kind.label in {"map", "repeated"}:
        added.label = Field.LABEL_REPEATED
    elif kind.label == "optional":
        added.proto3_optional = True
        added.oneof_index = len(message.oneof_decl)
        message.oneof_decl.add(name=f"_{name}")


def optional(kind: Kind) -> Kind:
    """Protobuf has no optional list or map, so None is risky there."""
    avro = ["null", kind.avro]
    if kind.label:
        return Kind(kind.type | None, avro, kind.proto, kind.good, [*kind.risky, None], kind.label)
    return Kind(kind.type | None, avro, kind.proto, [None, *kind.good], kind.risky, "optional")


def repeated(kind: Kind, cls: Any = list) -> Kind:
    tp = tuple[kind.type, ...] if cls is tuple else cls[kind.type]  # type: ignore[name-defined]
    good = [cls(), cls(kind.good), cls(kind.good[:2])]
    risky = [cls([each]) for each in kind.risky]
    return Kind(tp, {"type": "array", "items": kind.avro}, kind.proto, good, risky, "repeated")


def mapped(kind: Kind) -> Kind:
    good = [{}, {str(index): each for index, each in enumerate(kind.good)}]
    risky = [{"": each} for each in kind.risky]
    tp = dict[str, kind.type]  # type: ignore[name-defined]
    return Kind(tp, {"type": "map", "values": kind.avro}, kind.proto, good, risky, "map")


def generated(rng: random.Random, schemas: Schemas, style: str, depth: int) -> Kind:
    kinds = []
    for _ in range(rng.randint(1, 3)):
        is_nested = depth and rng.random() < 0.4
        kind = generated(rng, schemas, style, depth - 1) if is_nested else rng.choice(SCALARS)
        collections = [kind, kind, repeated(kind), repeated(kind, tuple), mapped(kind)]
        kind = rng.choice(collections)
        kinds.append(optional(kind) if rng.random() < 0.4 else kind)
    last = kinds[-1].good[-1]
    can_be_default = type(last).__hash__ is not None and not isinstance(last, tuple | msgspec.Struct)
    return schemas.record(kinds, style, [last] if can_be_default and rng.random() < 0.5 else [])


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@pytest.mark.parametrize("name", FORMATS)
@virtual
async def test_whatever_publish_accepts_is_read_back_equal(name: str) -> None:
    app = App("shop")
    schemas = Schemas()
    rng = random.Random(134)
    records = [schemas.record([kind]) for kind in (*SCALARS, *map(optional, SCALARS), ANYTHING)]
    records += [generated(rng, schemas, style, 2) for style in ("dataclass", "struct", "model") * 8]
    topics = [schemas.topic(record, name, app) for record in records]
    async with Cluster(app, nodes=1) as cluster:
        for record, topic in zip(records, topics, strict=True):
            accepted = list(record.good)
            await topic.publish_many(accepted)
            for event in record.risky:
                try:
                    await topic.publish(event)
                except InvalidArgument:
                    continue
                accepted.append(event)
            assert await cluster.published(topic) == accepted


async def sent(kind: Kind, name: str, value: object, style: str = "dataclass") -> Any:
    """Publish a record with one field in a test cluster, and return the field as it is read back."""
    app = App("shop")
    schemas = Schemas()
    record = schemas.record([kind], style)
    topic = schemas.topic(record, name, app)
    async with Cluster(app, nodes=1) as cluster:
        await topic.publish(record.type(f0=value))
        [event] = await cluster.published(topic)
    return event.f0


@pytest.mark.parametrize(
    ("name", "kind", "value"),
    [
        ("avro", Kind(datetime, MILLIS, "string", [NOON]), NOON.replace(microsecond=1)),
        ("avro", Kind(float, "float", "float", [0.0]), 0.1),
        ("avro", Kind(int, "int", "int32", [0]), 2**31),
        ("protobuf", Kind(int, "int", "int32", [0]), 2**31),
        ("protobuf", Kind(str | None, "string", "string", [""]), None),
        ("json", ANYTHING, NOON),
        *((name, Kind(str, "string", "string", [""]), ID) for name in FORMATS),
    ],
)
@virtual
async def test_a_refused_value_is_named_by_its_field(name: str, kind: Kind, value: object) -> None:
    with pytest.raises(InvalidArgument, match="f0"):
        await sent(kind, name, value)


@pytest.mark.parametrize("name", FORMATS)
@virtual
async def test_a_value_may_become_its_declared_type(name: str) -> None:
    assert await sent(repeated(Kind(str, "string", "string", [""])), name, ("a", "b")) == ["a", "b"]
    assert await sent(Kind(PurePosixPath, "string", "string", [""]), name, "/a") == PurePosixPath("/a")


@virtual
async def test_what_a_model_chooses_not_to_write_is_no_loss() -> None:
    class Payment(pydantic.BaseModel):
        amount: float
        pin: str = pydantic.Field("", exclude=True)

        @pydantic.field_serializer("amount")
        def in_cents(self, amount: float) -> float:
            return round(amount, 2)

    class Plain(Payment): ...

    class Tipped(Payment):
        tip: int

    app = App("shop")
    payments = Topic(app, "payments", Payment, format=Json())
    async with Cluster(app):
        await payments.publish(Payment(amount=1.234, pin="1234"))
        await payments.publish(Plain(amount=1))
        with pytest.raises(InvalidArgument, match="tip"):
            await payments.publish(Tipped(amount=1, tip=2))


@pytest.mark.parametrize("name", ["avro", "protobuf"])
@virtual
async def test_nan_and_any_bytes_are_carried(name: str) -> None:
    assert str(await sent(Kind(float, "float", "float", [0.0]), name, float("nan"))) == "nan"
    for style in ("dataclass", "model"):
        assert await sent(Kind(bytes, "bytes", "bytes", [b""]), name, b"\xfb\xff", style) == b"\xfb\xff"


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("avro", Kind(list[int], "long", "int64", [[]])),
        ("avro", Kind(str, MILLIS, "string", [""])),
        ("avro", repeated(Kind(date, "boolean", "bool", [date.min]))),
        ("protobuf", Kind(list[int], "long", "int64", [[]])),
        ("protobuf", Kind(int, "long", TIMESTAMP, [0])),
        ("protobuf", mapped(Kind(date, "boolean", "bool", [date.min]))),
        ("json", Kind(dict[tuple[int, int], int], "long", "int64", [{}])),
        ("cloudevents", Kind(list[dict[frozenset[int], int]], "long", "int64", [[]])),
    ],
)
def test_a_type_that_a_format_cannot_carry_is_refused_at_its_declaration(name: str, kind: Kind) -> None:
    schemas = Schemas()
    outer = schemas.record([SCALARS[0], schemas.record([kind])])
    with pytest.raises(InvalidConfiguration, match=r"`Record1\.f1\.f0` has the type .* cannot carry"):
        schemas.topic(outer, name)


@pytest.mark.parametrize("name", ["avro", "protobuf"])
@virtual
async def test_a_field_that_the_schema_lacks_needs_a_default_and_can_only_be_read(name: str) -> None:
    app = App("shop")
    schemas = Schemas()
    record = schemas.record([SCALARS[0]])
    record.type = make_dataclass("Wider", [("f0", bool), ("extra", int)])
    with pytest.raises(InvalidConfiguration, match=r"`Wider\.extra` is required"):
        schemas.topic(record, name)
    record.type = make_dataclass("Wider", [("f0", bool), ("extra", int, 0)])
    format_ = schemas.topic(record, name).format
    topic = Topic(app, "wider", record.type, at="kafka://broker.invalid/wider", format=format_)
    seen: list[object] = []

    @topic.subscribe(group="audit")
    async def note(event: object) -> None:
        seen.append(event)

    async with Cluster(app, nodes=1) as cluster:
        with pytest.raises(InvalidArgument, match="extra"):
            await topic.publish(record.type(f0=True))
        await cluster.feed(topic, record.type(f0=True))
        await cluster.run_until_idle()
    assert seen == [record.type(f0=True)]


@virtual
async def test_avro_reads_an_unknown_symbol_and_a_missing_field_as_their_defaults() -> None:
    def version(tp: Any, *fields: object) -> tuple[App, Topic[Any]]:
        app = App("shop")
        schema = {"type": "record", "name": "Box", "fields": fields}
        return app, Topic(app, "boxes", tp, partitions=1, format=Avro(REGISTRY, schema=schema))

    theirs: Any = make_dataclass("Box", [("size", str)])
    ours: Any = make_dataclass("Box", [("size", Name), ("count", int)])
    size = {"name": "size", "type": SIZE | {"default": "SMALL"}}
    app, written = version(theirs, {"name": "size", "type": SIZE | {"symbols": ["HUGE", "LARGE"]}})
    later, read = version(ours, size, {"name": "count", "type": "int", "default": 1})
    async with Cluster(app, nodes=1) as cluster:
        await written.publish_many([theirs("HUGE"), theirs("LARGE")])
        await deploy(cluster, later)
        assert await cluster.published(read) == [ours(Name.SMALL, 1), ours(Name.LARGE, 1)]


@dataclass
class Tree:
    id: str
    children: list[Tree] = field(default_factory=list)


@virtual
async def test_avro_converts_inside_a_recursive_type() -> None:
    app = App("shop")
    fields = [
        {"name": "children", "type": {"type": "array", "items": "Tree"}},
        {"name": "id", "type": logical("string", "uuid")},
    ]
    schema = {"type": "record", "name": "Tree", "fields": fields}
    trees = Topic(app, "trees", Tree, format=Avro(REGISTRY, schema=schema))
    tree = Tree(str(ID), [Tree(str(ID), [Tree(str(ID))])])
    async with Cluster(app, nodes=1) as cluster:
        await trees.publish(tree)
        assert await cluster.published(trees) == [tree]


def test_protobuf_follows_the_json_mapping_where_a_type_is_open() -> None:
    schemas = Schemas()
    kinds = [*SCALARS, ANYTHING]
    record = schemas.record([*kinds, *map(repeated, kinds), *map(mapped, kinds)])
    message = schemas.message(record)
    typed: Any = schemas.topic(record, "protobuf").format._local
    untyped = Topic(App("shop"), "open", dict[str, Any], format=Protobuf(REGISTRY, message))
    assert untyped.format._local is not None
    for event in record.good[::3]:
        value, _ = typed.encode(None, event)
        expected = json_format.MessageToDict(
            message.FromString(value[6:]),
            always_print_fields_with_no_presence=True,
            preserving_proto_field_name=True,
        )
        assert untyped.format._local.decode(untyped._codec, value, {}) == expected
