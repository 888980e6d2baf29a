"""Validation of settings and options, whose allowed values are declared once, in their annotations.

    class Retry(msgspec.Struct, frozen=True):
        attempts: Annotated[int, Range(1, 100)] = 3
        base_s: Annotated[float, Range(0, "longest_s")] = 0.02
        longest_s: Timeout = 1.0

        def __post_init__(self) -> None:
            check_fields(self)

A `Literal` also declares the allowed values. Function arguments are checked with `Range.number` or
`Range.whole`. We do not use `msgspec.Meta`, because it checks only decoded data and its errors have no units.

Every public duration also accepts a `timedelta`. A function converts it on entry, with `in_seconds`, and
`check_fields` converts fields. So a field is always a number, and only its class's constructor, which is
declared for type checkers, has the wider type.
"""

import math
import re
from collections.abc import Collection, Mapping
from dataclasses import KW_ONLY, dataclass
from datetime import timedelta
from functools import cache
from types import NoneType, UnionType
from typing import Annotated, Literal, TypeAliasType, get_args, get_origin, get_type_hints

import msgspec

from .errors import CoterieError, InvalidArgument, InvalidConfiguration, most_similar

DAY_S = 86400

_SWITCHES = {"on": True, "off": False, "yes": True, "no": False}
_AGE = re.compile(r"(\d+(?:\.\d+)?)([smhd])")
_UNITS_S = {"s": 1, "m": 60, "h": 3600, "d": DAY_S}


@dataclass(frozen=True, slots=True)
class Range:
    """A range of numbers, with inclusive bounds `least` and `most`, or exclusive `above` and `below`.

    In the annotation of a field, a bound may be the name of another field whose own bounds are numbers. Bools
    and NaN are rejected, and so is infinity unless `most` is infinite.
    """

    least: float | str | None = None
    most: float | str | None = None
    _: KW_ONLY
    above: float | None = None
    below: float | str | None = None
    or_zero: bool = False
    unit: str = ""
    """The unit for error messages. Not needed if the name ends in its unit, as `timeout_s` does."""
    error: type[CoterieError] = InvalidConfiguration

    def number(self, name: str, value: object, owner: object = None) -> float:
        """Return `value` if it is a number in the range. Otherwise raise `self.error`.

        `name` describes the value in the error message, for example `per_s of the queue 'mail'`.
        """
        if isinstance(value, bool) or not isinstance(value, (int, float)):
            raise self._wrong_kind("a number", name, value, owner)
        if isinstance(value, float) and not math.isfinite(value) and value != self.most:
            raise self._wrong_kind("a finite number", name, value, owner)
        if not (self._contains(value, owner) or (self.or_zero and value == 0)):
            raise self.error(f"{name} must be {self.describe(name, owner)}, got {value!r}")
        return value

    def whole(self, name: str, value: object, owner: object = None) -> int:
        """Like `number`, but `value` must be an integer."""
        if isinstance(value, bool) or not isinstance(value, int):
            raise self._wrong_kind("a whole number", name, value, owner)
        self.number(name, value, owner)
        return value

    def describe(self, name: str, owner: object = None) -> str:
        """Return the range in words, with the unit that `name` ends in: `between 1 and 60 seconds`."""
        most = None if self.most == math.inf else self.most
        if self.least is not None and most is not None:
            bounds: dict[str, float | str | None] = {"between": self.least, "and": most}
        else:
            bounds = {"at least": self.least, "above": self.above}
            bounds |= {"and at most": most, "and below": self.below}
        given = [(words, bound) for words, bound in bounds.items() if bound is not None]
        text = " ".join(f"{words} {_format_bound(bound, owner)}" for words, bound in given)
        unit = self.unit or unit_of(name)
        last = given[-1][1]
        if unit and not isinstance(last, str):
            text += f" {unit.removesuffix('s') if last == 1 else unit}"
            if unit == "seconds" and last > DAY_S:
                text += f" ({last / DAY_S:,g} days)"
        return f"{text}, or 0" if self.or_zero and self.least != 0 else text

    @property
    def is_relative(self) -> bool:
        """Whether any bound refers to another field."""
        return any(isinstance(bound, str) for bound in (self.least, self.most, self.below))

    def _contains(self, value: float, owner: object) -> bool:
        return (
            (self.least is None or value >= _bound(self.least, owner))
            and (self.most is None or value <= _bound(self.most, owner))
            and (self.above is None or value > self.above)
            and (self.below is None or value < _bound(self.below, owner))
        )

    def _wrong_kind(self, kind: str, name: str, value: object, owner: object) -> CoterieError:
        hint = f"it must be {self.describe(name, owner)}"
        return self.error(f"{name} must be {kind}, got {value!r:.60}", hint=hint)


def _bound(bound: float | str, owner: object) -> float:
    value = getattr(owner, bound) if isinstance(bound, str) else bound
    return math.inf if value is None else value  # A field that is not set limits nothing.


def _format_bound(bound: float | str, owner: object) -> str:
    if isinstance(bound, str):
        if owner is None:
            return f"`{bound}`"
        return f"{bound} ({_format_bound(_bound(bound, owner), None)})"
    return f"{bound:,.12g}" if bound >= 10_000 else f"{bound:g}"


def unit_of(name: str) -> str:
    """Return the unit implied by the suffix of the first word in `name`, or "" if there is none."""
    name = name.partition(" ")[0]
    if name.endswith("per_s"):
        return "per second"
    return {"s": "seconds", "bytes": "bytes"}.get(name.rpartition("_")[2], "")


@dataclass(frozen=True, slots=True)
class StringPattern:
    """A rule that a string must match `pattern`. `words` describes the pattern in error messages.

    Do not use this rule for secrets, because the error message shows the string.
    """

    pattern: str
    words: str


Count = Annotated[int, Range(1)]
Seconds = Annotated[float, Range(0)]
Share = Annotated[float, Range(0, 1)]
Timeout = Annotated[float, Range(above=0, most=3600)]


@dataclass(frozen=True, slots=True)
class Field:
    """The type and validation rule of a field, as read from its annotation."""

    kind: object
    """The type, without None and without the rule."""
    rule: Range | StringPattern | tuple[object, ...] | None
    """The validation rule, if any. A tuple holds the values of a `Literal`."""
    optional: bool

    @classmethod
    def of(cls, annotation: object) -> Field:
        """Parse an annotation such as `Annotated[int, Range(1)] | None`."""
        kinds = _members(annotation)
        kind, *others = (each for each in kinds if each is not NoneType)
        optional = NoneType in kinds
        if others:
            return cls(annotation, None, optional)
        if get_origin(kind) is Annotated:
            kind, rule = get_args(kind)
            return cls(kind, rule, optional)
        if get_origin(kind) is Literal:
            return cls(type(get_args(kind)[0]), get_args(kind), optional)
        return cls(kind, None, optional)

    def check(self, name: str, value: object, owner: object = None) -> None:
        """Raise `InvalidConfiguration` unless the rule allows `value`. `owner` holds the other fields."""
        rule = self.rule
        if rule is None or (value is None and self.optional):
            return
        if isinstance(rule, Range):
            (rule.whole if self.kind is int else rule.number)(name, value, owner)
        elif isinstance(rule, tuple):
            check_choice(name, value, rule)
        elif not isinstance(value, str) or not re.fullmatch(rule.pattern, value):
            raise InvalidConfiguration(f"{name} must be {rule.words}, got {value!r:.80}")

    def is_duration(self, name: str) -> bool:
        """Return whether the field, which has this name, is a number of seconds."""
        return isinstance(self.rule, Range) and (self.rule.unit or unit_of(name)) == "seconds"

    def parse(self, name: str, text: str) -> object:
        """Convert `text` to the field's type. An invalid number is returned as is, for `check` to report."""
        if self.kind is bool:
            check_choice(name, text, tuple(_SWITCHES))
            return _SWITCHES[text]
        try:
            if self.kind is int:
                return int(text)
            if self.kind is float:
                return float(text)
            return text
        except ValueError:
            return text

    def describe(self, name: str) -> str:
        """Return a description of the allowed values, or "" if there is no rule."""
        if isinstance(self.rule, tuple):
            return _join_with_or(self.rule)
        if isinstance(self.rule, Range):
            return self.rule.describe(name)
        return self.rule.words if self.rule else ""


def _members(annotation: object) -> list[object]:
    """Return the members of a union, or else the type itself. A `type` statement must not hide a rule."""
    if isinstance(annotation, TypeAliasType):
        return _members(annotation.__value__)
    if isinstance(annotation, UnionType):
        return [member for each in get_args(annotation) for member in _members(each)]
    return [annotation]


@cache
def field_rules(cls: type) -> Mapping[str, Field]:
    """Return the fields of a dataclass, a Struct or a TypedDict, by name."""
    return {name: Field.of(each) for name, each in get_type_hints(cls, include_extras=True).items()}


def check_fields(config: object, of: str = "") -> None:
    """Convert durations to seconds, and raise `InvalidConfiguration` if a field violates its rule.

    `of` names the owner of the fields in the error message, for example `a queue`.
    """
    cls: type = type(config)
    for name, field in _fields_with_rules(cls):
        value = getattr(config, name)
        if isinstance(value, timedelta) and field.is_duration(name):
            value = in_seconds(value)
            _set_frozen(config, name, value)
        field.check(f"{name} of {of}" if of else name, value, config)


def _set_frozen(config: object, name: str, value: object) -> None:
    if isinstance(config, msgspec.Struct):
        msgspec.structs.force_setattr(config, name, value)
    else:
        object.__setattr__(config, name, value)


@cache
def _fields_with_rules(cls: type) -> list[tuple[str, Field]]:
    """Return the fields that have a rule. Fields whose bounds refer to other fields come last."""
    ruled = [(name, field) for name, field in field_rules(cls).items() if field.rule is not None]
    return sorted(ruled, key=lambda each: isinstance(each[1].rule, Range) and each[1].rule.is_relative)


def check_choice(name: str, value: object, allowed: tuple[object, ...]) -> None:
    """Raise `InvalidConfiguration` unless `value` is one of `allowed`."""
    if isinstance(value, bool) or value not in allowed:
        near = most_similar(str(value), map(str, allowed))
        raise InvalidConfiguration(
            f"{name} must be {_join_with_or(allowed)}, got {value!r:.60}",
            hint=f"did you mean {near!r}?" if near else None,
        )


def check_known(name: str, known: Collection[str], problem: str) -> None:
    """Raise `InvalidConfiguration(problem)` unless `name` is in `known`. The hint suggests a valid name."""
    if name not in known:
        near = most_similar(name, known)
        hint = f"did you mean {near!r}?" if near else f"choose from: {', '.join(known)}"
        raise InvalidConfiguration(problem, hint=hint)


def _join_with_or(values: tuple[object, ...]) -> str:
    *first, last = map(str, values)
    return f"{', '.join(first)} or {last}"


def in_seconds[T](duration: T | timedelta) -> T | float:
    """Return the seconds of a `timedelta`, and any other value as it is."""
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def parse_age(text: str) -> float | None:
    """Return the seconds of an age such as `90m` or `1.5h`, or None if `text` is something else."""
    found = _AGE.fullmatch(text)
    if found is None:
        return None
    return float(found[1]) * _UNITS_S[found[2]]


def checked_delay(after_s: object) -> float:
    """Return a delay in seconds. A negative one, as computed from a time in the past, becomes 0.

    Raises `InvalidArgument` unless it is a finite number.
    """
    if not isinstance(after_s, (int, float)) or not after_s < math.inf:
        raise InvalidArgument(f"after_s must be a finite number of seconds, got {after_s!r}")
    return max(after_s, 0.0)
