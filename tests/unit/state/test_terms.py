"""Terms sort as their values do, and a fingerprint follows what a function uses."""

from __future__ import annotations

import sys
from datetime import UTC, datetime, timedelta, timezone
from operator import attrgetter
from types import ModuleType
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coterie.state.strong.fingerprints import fingerprint
from coterie.state.strong.terms import encode

pytestmark = pytest.mark.exhaustive

KINDS = (
    st.text("a/.0\0é\U0001f600", max_size=3),
    st.binary(max_size=2),
    st.integers() | st.decimals(allow_nan=False),
    st.floats(allow_nan=False) | st.integers(-9, 9),
    st.dates(),
    st.datetimes(),
    st.uuids(),
    st.tuples(st.lists(st.integers(-20, 20), max_size=2).map(tuple), st.text("ab", max_size=2)),
)


@settings(deadline=None)
@given(st.tuples(*(st.tuples(kind, kind) for kind in KINDS)))
def test_keys_sort_as_their_terms(pairs: Any) -> None:
    for a, b in pairs:
        assert (encode(a) + "/" < encode(b) + "/", encode(a) == encode(b)) == (a < b, a == b)


def test_a_moment_is_one_term_in_every_time_zone() -> None:
    noon = datetime(2030, 1, 1, 12, tzinfo=UTC)
    assert encode(noon) == encode(noon.astimezone(timezone(timedelta(hours=5))))


def divided(size: int) -> object:
    return lambda v: v.a // size


def test_fingerprints() -> None:
    assert fingerprint(lambda a: a.email) == fingerprint(lambda b: b.email)
    functions = (
        lambda v: v.a,
        lambda v: v.a.lower(),
        lambda v: (v.a, v.b),
        lambda v: (v.b, v.a),
        lambda v: v.a[:2],
        lambda v: v.a[:3],
        attrgetter("a"),
        attrgetter("b"),
        len,
        lambda v: v.a > 18,
        lambda v: v.a >= 18,
        lambda v: v.a // 18,
        lambda v: v.a % 18,
        lambda v: -v.a,
        *(divided(n) for n in (2, 3)),
        *(lambda v, size=n: v.a // size for n in (4, 5)),
        str.lower,
    )
    assert len(set(map(fingerprint, functions))) == len(functions)


SIZE = 10


def bucket(number: int) -> int:
    return bucket(-number) if number < 0 else number // SIZE


def test_a_fingerprint_follows_helpers_and_constants(monkeypatch: pytest.MonkeyPatch) -> None:
    before = fingerprint(lambda v: bucket(v.a))
    monkeypatch.setitem(globals(), "SIZE", 20)
    assert fingerprint(lambda v: bucket(v.a)) != before


HELPERS = """
import functools, re
SYNONYMS = {"uk": "gb"}
SPACES = re.compile(" +")
class Settings:
    def __init__(self): self.width, self.host = 10, "one"
settings = Settings()
@functools.cache
def tidy(text): return SPACES.sub("", text)[: settings.width]
def country(text): return SYNONYMS.get(text, tidy(text))
def unrelated(): return 1
class Address:
    def normal(self): return self.text.lower()
class Person:
    address: Address | None
    age: int
    @property
    def place(self): return country(self.address.normal())
"""


@pytest.mark.parametrize(
    ("old", "new", "counts"),
    [
        ('"gb"', '"uk"', True),
        ('" +"', '" "', True),
        ("= 10,", "= 11,", True),
        ("lower", "upper", True),
        ("country(self", "tidy(self", True),
        ("return 1", "return 2", False),
        ('"one"', '"two"', False),
        ("age: int", "age: float", False),
    ],
)
def test_a_fingerprint_follows_properties_and_other_modules(
    old: str, new: str, counts: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def taken(source: str) -> str:
        monkeypatch.setitem(sys.modules, "people", module := ModuleType("people"))
        exec(source, vars(module))
        return fingerprint(lambda person: person.place, module.Person)

    assert old in HELPERS
    assert (taken(HELPERS) != taken(HELPERS.replace(old, new))) == counts
