"""A value that breaks the rule in its annotation is refused with its name, and with what is allowed."""

import math
from typing import Annotated, Any, Literal

import msgspec
import pytest

from coterie._core.ranges import (
    DAY_S,
    Count,
    Range,
    Share,
    StringPattern,
    Timeout,
    check_fields,
    field_rules,
    parse_age,
)
from coterie.errors import InvalidConfiguration


class Sample(msgspec.Struct, frozen=True, kw_only=True):
    first_s: Annotated[float, Range(0, "last_s")] = 1.0
    last_s: Timeout = 2.0
    keep_s: Annotated[float, Range(1, 30 * DAY_S, or_zero=True)] = 0
    patience_s: Annotated[float, Range(above=0, most=math.inf)] = math.inf
    tries: Count = 1
    share: Share | None = None
    mode: Literal["fast", "safe"] = "safe"
    prefix: Annotated[str, StringPattern("[a-z]+", "lower-case letters")] = "shop"
    sync: bool = True

    def __post_init__(self) -> None:
        check_fields(self)


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"last_s": 0}, "last_s must be above 0 and at most 3600 seconds, got 0"),
        ({"first_s": 3}, "first_s must be between 0 and last_s (2), got 3"),
        ({"keep_s": 0.5}, "keep_s must be between 1 and 2,592,000 seconds (30 days), or 0, got 0.5"),
        ({"last_s": "2"}, "last_s must be a number, got '2' (it must be above 0 and at most 3600 seconds)"),
        ({"share": True}, "share must be a number, got True (it must be between 0 and 1)"),
        ({"share": math.inf}, "share must be a finite number, got inf (it must be between 0 and 1)"),
        (
            {"patience_s": math.nan},
            "patience_s must be a finite number, got nan (it must be above 0 seconds)",
        ),
        ({"tries": 1.5}, "tries must be a whole number, got 1.5 (it must be at least 1)"),
        ({"tries": None}, "tries must be a whole number, got None (it must be at least 1)"),
        ({"mode": "saef"}, "mode must be fast or safe, got 'saef' (did you mean 'safe'?)"),
        ({"prefix": "a\n"}, "prefix must be lower-case letters, got 'a\\n'"),
    ],
)
def test_an_out_of_range_setting_is_explained(given: dict[str, Any], message: str) -> None:
    with pytest.raises(InvalidConfiguration) as refused:
        Sample(**given)
    assert str(refused.value) == message


def test_the_bounds_themselves_are_allowed() -> None:
    Sample(first_s=0, last_s=3600, keep_s=1, share=1)
    Sample(first_s=2, keep_s=30 * DAY_S, share=0)


def test_a_string_is_parsed_into_the_type_of_its_field() -> None:
    given = {"last_s": "1.5", "tries": "3", "sync": "off", "prefix": "12", "share": "half"}
    parsed = [field_rules(Sample)[name].parse(name, text) for name, text in given.items()]
    assert parsed == [1.5, 3, False, "12", "half"]


def test_an_alias_does_not_hide_a_rule() -> None:
    type Percent = Annotated[int, Range(0, 100)]
    type Mode = Literal["fast", "safe"] | None

    class Options(msgspec.Struct):
        share: Percent | None = None
        mode: Mode = None

    check_fields(Options(100, "safe"))
    for wrong in (Options(share=101), Options(mode="slow")):
        with pytest.raises(InvalidConfiguration, match="must be"):
            check_fields(wrong)


def test_an_age_is_a_number_with_a_unit() -> None:
    assert [parse_age(text) for text in ("0s", "90m", "1.5h", "7d")] == [0, 5400, 5400, 7 * DAY_S]
    for text in ("", "90", "h", "-1h", "1.h", "1 h", "1w", "1h30m", "infs", "2027-01-31"):
        assert parse_age(text) is None, text
