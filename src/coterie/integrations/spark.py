"""Exposes strong maps and topics as Apache Spark tables.

    spark.dataSource.register(CoterieSource)
    orders = spark.read.format("coterie").options(app="shop:app", engine=URL, map="orders").load()

Spark's driver and executors import the program, and connect to its engine. Source: Spark's Python Data Source
API.
"""

import json
import os
from abc import abstractmethod
from collections.abc import AsyncIterator, Callable, Generator, Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime
from decimal import MAX_PREC, Context, Decimal
from itertools import pairwise
from typing import Any, NamedTuple

from msgspec import UNSET, inspect, to_builtins

from coterie import StrongMap
from coterie._core.codec.descriptions import DICTS, LISTS, fields_of, is_model
from coterie._core.codec.hooks import encode_hook
from coterie._core.concurrency.synchronous.blocking import blocking
from coterie._core.maps.binding import binding_of
from coterie._core.node.target import load_app
from coterie._core.storage.reading import pages
from coterie.errors import CorruptData, InvalidArgument, InvalidConfiguration
from coterie.events import Topic
from coterie.events.consuming.reading import Gap, Position

try:
    from pyspark.sql import types
    from pyspark.sql.datasource import DataSource, DataSourceReader, InputPartition
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(f"{error}: pip install 'coterie[spark]'", name=error.name) from error

__all__ = ["CoterieSource"]

Rows = list[tuple[object, ...]]

_OPTIONS = ("app", "engine", "map", "topic", "rows", "failondataloss")
_PAGE = 1000
_SAME_ENGINE = "set the option engine to one that the driver and all executors reach"
_SCALARS: dict[type, types.DataType] = {
    inspect.StrType: types.StringType(),
    inspect.IntType: types.LongType(),
    inspect.FloatType: types.DoubleType(),
    inspect.BoolType: types.BooleanType(),
    inspect.BytesType: types.BinaryType(),
    inspect.DateTimeType: types.TimestampType(),
    inspect.DateType: types.DateType(),
    inspect.TimeDeltaType: types.DayTimeIntervalType(),
}

_DECIMAL = types.DecimalType(38, 18)
"""Spark's default type for a decimal of unknown precision."""
_TEXTS = (inspect.EnumType, inspect.LiteralType, inspect.TimeType, inspect.UUIDType)


class CoterieSource(DataSource):
    """The Spark data source for the format `coterie`. Its options are:

    app             the program, as on the command line: `shop:app`
    map, topic      the name of what to read; give one of them
    engine          the URL of the engine; by default the variable COTERIE_ENGINE of each process
    rows            how many entries of a map make a partition; 50,000 by default
    failOnDataLoss  `false` leaves out events that cannot be read or that retention deletes meanwhile
    """

    @classmethod
    def name(cls) -> str:
        return "coterie"

    def schema(self) -> types.StructType:
        return self._reader().schema()

    def reader(self, schema: types.StructType) -> DataSourceReader:
        reader = self._reader()
        if schema != reader.schema():
            raise InvalidConfiguration(
                'format("coterie") does not accept a different schema; it derives one from your types',
                hint="do not pass a schema",
            )
        return reader

    def _reader(self) -> _Reader:
        options = {name.lower(): value for name, value in self.options.items()}
        if options.keys() - _OPTIONS or "app" not in options or ("map" in options) == ("topic" in options):
            raise InvalidConfiguration(
                f'invalid options for format("coterie"): {", ".join(options) or "none"}',
                hint="set app, and map or topic; engine, rows and failOnDataLoss are optional",
            )
        if "map" in options:
            return _MapReader(options)
        return _TopicReader(options)


class _Reader(DataSourceReader):
    """The map or topic to read. Spark pickles this object, so it holds only the options."""

    kind: str
    details: tuple[types.StructField, ...] = ()
    """The Spark table's metadata columns after `key` and `value`, such as an event's time and offset."""

    def __init__(self, options: Mapping[str, str]) -> None:
        self.options = options

    def schema(self) -> types.StructType:
        key = types.StringType()
        value = _column(self._declared()._codec.info).type
        return types.StructType(
            [types.StructField("key", key), types.StructField("value", value), *self.details]
        )

    def partitions(self) -> list[InputPartition]:
        with self._connected() as call:
            bounds = call(self._split, self._declared())
            if not bounds:
                return [InputPartition(None)]  # Spark needs at least one partition.
            return [InputPartition(each) for each in bounds]

    def read(self, partition: InputPartition) -> Iterator[tuple[object, ...]]:
        if partition.value is None:
            return
        declared = self._declared()
        convert = _column(declared._codec.info).convert
        with self._connected() as call:
            for rows in call(self._pages, declared, partition.value):
                yield from ((key, convert(value), *details) for key, value, *details in rows)

    def _declared(self) -> Any:
        app = load_app(self.options["app"])
        name = self.options[self.kind]
        declared = app.declared(StrongMap) if self.kind == "map" else app.declared(Topic)
        if name not in declared:
            what = "strong map" if self.kind == "map" else self.kind
            hint = f"declared: {', '.join(declared) or 'none'}"
            raise InvalidConfiguration(f"the app {app.name!r} declares no {what} {name!r}", hint=hint)
        return declared[name]

    def _engine(self) -> str:
        """Return the engine's URL. There is no default, or each executor would create an empty engine."""
        url = self.options.get("engine") or os.environ.get("COTERIE_ENGINE")
        if not url:
            raise InvalidConfiguration("no engine is configured in this Spark process", hint=_SAME_ENGINE)
        return url

    @contextmanager
    def _connected(self) -> Generator[Callable[..., Any]]:
        app = load_app(self.options["app"])
        with app.sync.connect(self._engine()):
            yield lambda *call: blocking(app._presence, *call)

    @abstractmethod
    async def _split(self, declared: Any) -> list[Any]:
        """Return the bounds of each Spark partition. The list may be empty if there is nothing to read."""

    @abstractmethod
    def _pages(self, declared: Any, where: Any) -> AsyncIterator[Rows]: ...


class _MapReader(_Reader):
    """Reads a map. Partitions are key ranges, and the outer ones are open, so each key is in exactly one."""

    kind = "map"

    async def _split(self, declared: StrongMap[Any]) -> list[tuple[str, str]]:
        binding = binding_of(declared)
        rows = self.options.get("rows", "50000")
        if not rows.isdecimal() or not int(rows):
            raise InvalidConfiguration(f"rows must be an integer of at least 1, got {rows!r}")
        ends = []
        count = 0
        async for entries in pages(binding.store, binding.locate_prefix(""), size=_PAGE):
            ends += [each.key for at, each in enumerate(entries, count + 1) if at % int(rows) == 0]
            count += len(entries)
        return list(pairwise(["", *ends, ""])) if count else []

    async def _pages(self, declared: StrongMap[Any], where: tuple[str, str]) -> AsyncIterator[Rows]:
        binding = binding_of(declared)
        after, last = where
        prefix = binding.locate_prefix("")
        if not (await binding.store.scan(prefix, limit=1)).entries:
            raise CorruptData(
                f"{declared!r} is empty on this executor, but not on the driver", hint=_SAME_ENGINE
            )
        while True:
            entries, after = await binding.page(prefix, after, _PAGE)
            wanted = (each for each in entries if not last or each.key <= last)
            yield [(each.key.removeprefix(prefix), declared._decode(each)) for each in wanted]
            if not after or "" < last <= after:
                return


class _TopicReader(_Reader):
    """Reads a topic's partitions, each up to the offset that it had when Spark planned the query."""

    kind = "topic"
    details = (
        types.StructField("time", types.TimestampType()),
        types.StructField("partition", types.IntegerType()),
        types.StructField("offset", types.LongType()),
        types.StructField("id", types.StringType()),
    )

    async def _split(self, declared: Topic[Any]) -> list[tuple[int, int, int]]:
        tail = declared._binding().tail
        firsts = await tail.positions("earliest")
        ends = await tail.positions("latest")
        bounds = []
        for partition, end in enumerate(ends):
            # A partition that was added between the two reads starts at offset 0.
            first = firsts[partition].offset if partition < len(firsts) else 0
            bounds.append((partition, first, end.offset))
        return bounds

    async def _pages(self, declared: Topic[Any], where: tuple[int, int, int]) -> AsyncIterator[Rows]:
        tail = declared._binding().tail
        partition, first, end = where
        rows = Rows()
        positions = await tail.positions("latest")
        if partition >= len(positions) or positions[partition].offset < end:
            raise CorruptData(
                f"{declared!r} has fewer events on this executor than on the driver", hint=_SAME_ENGINE
            )
        positions[partition] = Position(first)
        async with tail.reader(positions) as reader:
            while reader.positions[partition].offset < end and (found := await reader.next(wait=False)):
                if found.partition != partition:
                    continue
                if isinstance(found, Gap):
                    if self.options.get("failondataloss", "").lower() != "false":
                        hint = "to continue without them, set the option failOnDataLoss to false"
                        raise CorruptData(f"events of {declared!r} are missing: {found.reason}", hint=hint)
                elif found.offset < end:
                    rows.append((found.key, found.value, found.time, partition, found.offset, found.id))
                if len(rows) == _PAGE:
                    yield rows
                    rows = []
        yield rows


class _Column(NamedTuple):
    type: types.DataType
    convert: Callable[[Any], Any]
    """Converts an application's value into one that Spark accepts."""


def _column(info: inspect.Type, within: tuple[type, ...] = ()) -> _Column:
    """Return a type's Spark type and converter. `within` holds the enclosing classes, to detect recursion."""
    if isinstance(info, inspect.Metadata):
        return _column(info.type, within)
    if isinstance(info, inspect.UnionType) and info.includes_none and len(info.types) == 2:
        return _column(next(each for each in info.types if not isinstance(each, inspect.NoneType)), within)
    type_, convert = _column_without_none(info, within)
    return _Column(type_, lambda value: None if value is None or value is UNSET else convert(value))


def _column_without_none(info: Any, within: tuple[type, ...]) -> _Column:
    if type(info) in _SCALARS:
        return _Column(_SCALARS[type(info)], _in_utc)
    if isinstance(info, inspect.DecimalType):
        return _Column(_DECIMAL, _checked_decimal)
    if isinstance(info, _TEXTS):
        return _Column(types.StringType(), lambda value: str(to_builtins(value)))
    if isinstance(info, LISTS):
        item = _column(info.item_type, within)
        return _Column(types.ArrayType(item.type), lambda value: [*map(item.convert, value)])
    if isinstance(info, DICTS) and type(info.key_type) in _SCALARS:
        item = _column(info.value_type, within)
        mapping = types.MapType(_SCALARS[type(info.key_type)], item.type)
        return _Column(
            mapping, lambda value: {_in_utc(key): item.convert(each) for key, each in value.items()}
        )
    fields = fields_of(info)
    if fields and info.cls not in within and not _may_have_other_fields(info.cls, fields):
        columns = {each.name: _column(each.type, (*within, info.cls)) for each in fields}
        get = dict.get if isinstance(info, inspect.TypedDictType) else getattr
        struct = types.StructType([types.StructField(name, each.type) for name, each in columns.items()])
        return _Column(
            struct, lambda value: {name: c.convert(get(value, name)) for name, c in columns.items()}
        )
    return _Column(types.StringType(), _as_json)


def _may_have_other_fields(cls: Any, fields: tuple[inspect.Field, ...]) -> bool:
    return is_model(cls) and (cls.model_config.get("extra") == "allow" or len(cls.model_fields) > len(fields))


def _checked_decimal(value: Decimal) -> Decimal:
    """Return `value`, or raise `InvalidArgument` if Spark would round it or turn it into null."""
    whole_digits = _DECIMAL.precision - _DECIMAL.scale
    if value.is_finite() and value.adjusted() < whole_digits:
        scaled = value.scaleb(_DECIMAL.scale, Context(prec=MAX_PREC))
        if scaled == int(scaled):
            return value
    raise InvalidArgument(
        f"the value {value} does not fit Spark's {_DECIMAL.simpleString()}",
        hint="round it before you store it",
    )


def _in_utc(value: object) -> object:
    """Treat a naive datetime as UTC. Spark would use the time zone of each executor."""
    if isinstance(value, datetime) and value.tzinfo is None:
        return value.replace(tzinfo=UTC)
    return value


def _as_json(value: object) -> str:
    return json.dumps(to_builtins(value, str_keys=True, enc_hook=encode_hook))
