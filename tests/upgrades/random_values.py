"""Draws types and values from seeds, and prints what this release of Coterie makes of each.

    python random_values.py FIRST_SEED COUNT < OUTPUT_OF_ANOTHER_RELEASE

Some values are spoiled, so that they would lose data. Run it with a fixed `PYTHONHASHSEED`.
"""

import dataclasses
import enum
import hashlib
import json
import random
import sys
from collections import OrderedDict
from collections.abc import Callable
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import PurePosixPath
from typing import Any, NamedTuple
from uuid import UUID

import msgspec
import pydantic

from coterie._core.codec import ENCODER, canonical, codec_for, with_explicit_defaults


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Kind(NamedTuple):
    """A type, and a function that draws one of its values."""

    type: Any
    draw: Callable[[], Any]


class Generator:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self._spoils = self.random.choice([0, 0.05, 0.2])
        self._long_lists = self.random.choice([0, 0, 0, 1])
        self._classes = 0

    def kind(self, depth: int, *, in_model: bool = False) -> Kind:
        if depth == 0 or self.random.random() < 0.15:
            return self.scalar()
        makers = [self.list, self.list, self.dict, self.optional, self.set, self.tuple, self.model]
        makers += [self.dataclass, self.model]
        if not in_model:
            makers += [self.struct, self.named_tuple, self.dataclass, self.any]
        return self.random.choice(makers)(
            lambda **more: self.kind(depth - 1, **{"in_model": in_model} | more)
        )

    def scalar(self) -> Kind:
        choose = self.random.choice
        tp, values = choose(
            [
                (int, [0, 1, -5, 2**40]),
                (str, ["", "a", "é", "z" * 40]),
                (float, [0.0, -0.0, 1.0, 2.5]),
                (bool, [True, False]),
                (bytes, [b"", b"\xff"]),
                (Decimal, [Decimal(1), Decimal("1.0")]),
                (UUID, [UUID(int=1), UUID(int=2)]),
                (date, [date(2027, 1, 1), date(2027, 1, 2)]),
                (datetime, [datetime(2027, 1, 1, tzinfo=UTC), datetime(2027, 1, 2)]),  # noqa: DTZ001
                (Colour, list(Colour)),
                (PurePosixPath, [PurePosixPath("a"), PurePosixPath("/b")]),
            ]
        )
        return Kind(tp, lambda: choose(values))

    def _size(self) -> int:
        if self._long_lists and self.random.random() < 0.1:
            self._long_lists = 0
            return self.random.choice([100, 100, 100, 4100])
        return self.random.randrange(4)

    def _is_spoiled(self) -> bool:
        return self.random.random() < self._spoils

    def any(self, inner: Callable[..., Kind]) -> Kind:
        kinds = [inner(), inner()]
        return Kind(Any, lambda: self.random.choice(kinds).draw())

    def list(self, inner: Callable[..., Kind]) -> Kind:
        item = inner()
        return Kind(list[item.type], lambda: [item.draw() for _ in range(self._size())])

    def set(self, _inner: Callable[..., Kind]) -> Kind:
        item = self.scalar()
        return Kind(frozenset[item.type], lambda: frozenset(item.draw() for _ in range(3)))

    def tuple(self, inner: Callable[..., Kind]) -> Kind:
        first, second = inner(), inner()
        return Kind(tuple[first.type, second.type], lambda: (first.draw(), second.draw()))

    def dict(self, inner: Callable[..., Kind]) -> Kind:
        key, value = self.random.choice([str, str, int]), inner()
        cls = self.random.choice([dict, dict, OrderedDict])

        def draw() -> Any:
            return cls(
                (key(self.random.randrange(20)), value.draw()) for _ in range(self.random.randrange(4))
            )

        return Kind(dict[key, value.type], draw)

    def optional(self, inner: Callable[..., Kind]) -> Kind:
        kind = inner()
        return Kind(kind.type | None, lambda: kind.draw() if self.random.random() < 0.7 else None)

    def _fields(self, inner: Callable[..., Kind], **more: bool) -> Any:
        """Return a class name, the kinds of its fields, and the defaults of the last ones."""
        self._classes += 1
        names = self.random.sample(["id", "a", "zeta", "Name", "b2"], self.random.randrange(5))
        kinds = {name: inner(**more) for name in names}
        optional = names[self.random.randrange(len(names) + 1) :]
        defaults = {name: None if self._is_spoiled() else kinds[name].draw() for name in optional}
        return f"Class{self._classes}", kinds, defaults

    def _instances(self, cls: Any, kinds: Any, defaults: Any, spoil: Callable[[Any], Any]) -> Kind:
        def draw() -> Any:
            given = [name for name in kinds if name not in defaults or self.random.random() < 0.5]
            value = cls(**{name: kinds[name].draw() for name in given})
            return spoil(value) if self._is_spoiled() else value

        return Kind(cls, draw)

    def dataclass(self, inner: Callable[..., Kind]) -> Kind:
        name, kinds, defaults = self._fields(inner)
        fields = [(each, kind.type) for each, kind in kinds.items() if each not in defaults]
        for each, default in defaults.items():
            options = {"default": default} if _is_simple(default) else {"default_factory": _constant(default)}
            fields.append((each, kinds[each].type, dataclasses.field(**options)))
        cls = dataclasses.make_dataclass(name, fields, slots=self.random.random() < 0.3)

        def spoil(value: Any) -> Any:
            held = {each: getattr(value, each) for each in kinds}
            if hasattr(value, "__dict__") and defaults and _is_simple([*defaults.values()][-1]):
                del vars(value)[[*defaults][-1]]  # As if it was decoded from older data.
                return value
            return dataclasses.make_dataclass(f"Sub{name}", [], bases=(cls,))(**held)

        return self._instances(cls, kinds, defaults, spoil)

    def struct(self, inner: Callable[..., Kind]) -> Kind:
        name, kinds, defaults = self._fields(inner)
        fields = [(each, kind.type) for each, kind in kinds.items() if each not in defaults]
        for each, default in defaults.items():
            options = {"default": default} if _is_simple(default) else {"default_factory": _constant(default)}
            fields.append((each, kinds[each].type, msgspec.field(**options)))
        options = {each: self.random.random() < 0.3 for each in ("tag", "array_like", "omit_defaults")}
        cls = msgspec.defstruct(name, fields, rename=self.random.choice([None, "upper"]), **options)
        return self._instances(cls, kinds, defaults, lambda value: value)

    def named_tuple(self, inner: Callable[..., Kind]) -> Kind:
        name, kinds, _ = self._fields(inner)
        cls = NamedTuple(name, [(each, kind.type) for each, kind in kinds.items()])
        return self._instances(cls, kinds, {}, lambda value: value)

    def model(self, inner: Callable[..., Kind]) -> Kind:
        name, kinds, defaults = self._fields(inner, in_model=True)
        fields = {each: (kind.type, defaults.get(each, ...)) for each, kind in kinds.items()}
        config = pydantic.ConfigDict(extra=self.random.choice(["ignore", "allow"]))

        class Base(pydantic.BaseModel):
            model_config = config
            _note: int = 0

        cls = pydantic.create_model(name, __base__=self.random.choice([Base, pydantic.BaseModel]), **fields)

        def spoil(value: Any) -> Any:
            how = self.random.choice(["private", "assigned", "extra"] * 3 + ["subclass"])
            if how == "subclass":
                return pydantic.create_model(f"Sub{name}", __base__=cls, more=(int, 1))(**dict(value))
            if how == "private" and isinstance(value, Base):
                value._note = 1
            elif how == "extra" and value.model_extra is not None:
                value.more = self.random.choice([1, (1,), {1}, Decimal(1)])
            elif kinds:
                setattr(value, self.random.choice([*kinds]), self.random.choice(["1", 1, True, [], ()]))
            return value

        return self._instances(cls, kinds, defaults, spoil)


def _is_simple(default: object) -> bool:
    return type(default) in {int, str, float, bool, bytes, type(None)}


def _constant(default: object) -> Callable[[], object]:
    return type(default) if type(default) in {list, dict} else lambda: default


def outcome(work: Callable[[], bytes]) -> str:
    try:
        return hashlib.sha256(work()).hexdigest()[:12]
    except Exception as error:
        return f"{type(error).__name__}: {error}"


def outcomes(seed: int, of_other: dict[str, str]) -> dict[str, str]:
    generator = Generator(seed)
    try:
        kind = generator.kind(3)
        value = [kind.draw() for _ in range(3)]
    except ValueError, TypeError:  # Pydantic refuses a spoiled part.
        return {}
    codec = codec_for(list[kind.type])
    try:
        stored = codec.encode(value).hex()
    except TypeError, ValueError:
        stored = ""

    def read(written: str) -> str:
        return outcome(lambda: repr(codec.decode(bytes.fromhex(written))).encode())

    return {
        "digest": outcome(lambda: canonical(value)),
        "digest with defaults": outcome(lambda: ENCODER.encode(with_explicit_defaults(value))),
        "stored": stored,
        "read": read(stored),
        "read from other": read(of_other.get("stored", "")),
    }


if __name__ == "__main__":
    first, count = map(int, sys.argv[1:])
    other = json.load(sys.stdin)
    seeds = range(first, first + count)
    print(json.dumps({seed: outcomes(seed, other.get(str(seed), {})) for seed in seeds}))
