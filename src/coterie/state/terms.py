"""Terms: the values that an index finds entries by, as text that sorts as they do. No I/O.

Each part of a term is a letter for its type, some digits, and a full stop. So a tuple sorts right before the
tuples that begin with it, as in FoundationDB's tuple layer.
"""

from __future__ import annotations

import dis
import enum
import hashlib
import operator
from collections.abc import Iterator
from datetime import UTC, date, datetime
from decimal import Decimal
from functools import partial
from types import CodeType
from typing import Any
from uuid import UUID

from ..errors import InvalidArgument

__all__ = ["MAX_LENGTH", "encode", "fingerprint", "shortened"]

MAX_LENGTH = 256
_MAX_EXPONENT = 5000
_COMPLEMENT = str.maketrans("0123456789", "9876543210")


def encode(term: Any) -> str:
    """Return the text of a term. Equal terms have the same text, such as 1 and 1.0."""
    match term:
        case enum.Enum():
            return encode(term.value)
        case tuple():
            return "".join(f"t{encode(p)}." if isinstance(p, tuple) else encode(p) for p in term)
        case None:
            text = "a"
        case str():
            text = "s" + term.encode(errors="surrogatepass").hex()
        case bytes():
            text = "b" + term.hex()
        case int() | float() | Decimal():
            text = "n" + _number(Decimal(repr(term) if isinstance(term, float) else term))
        case datetime():
            moment = term if term.tzinfo is None else term.astimezone(UTC)
            text = f"d{moment.year:04}{moment:%m%d%H%M%S%f}"
        case date():
            text = f"d{term.year:04}{term:%m%d}"
        case UUID():
            text = "u" + term.hex
        case _:
            raise InvalidArgument(
                f"a {type(term).__name__} cannot be a term of an index",
                hint="use text, bytes, a number, a date, a UUID, an enum or a tuple of these; "
                "for several terms per entry, use multi_index",
            )
    return text + "."


def _number(number: Decimal) -> str:
    if number.is_nan() or abs(number.adjusted()) >= _MAX_EXPONENT:
        raise InvalidArgument(f"{number:.3} cannot be a term of an index", hint="None leaves an entry out")
    if number.is_infinite():
        return "0" if number < 0 else "4"
    if not number:
        return "2"
    digits = "".join(map(str, number.as_tuple().digits)).rstrip("0")
    magnitude = f"{number.adjusted() + _MAX_EXPONENT:04}{digits}"
    return f"1{magnitude.translate(_COMPLEMENT)}z" if number < 0 else f"3{magnitude}"


def shortened(text: str) -> str:
    """Return `text` with everything after `MAX_LENGTH` characters replaced by a hash."""
    if len(text) <= MAX_LENGTH:
        return text
    return text[:MAX_LENGTH] + hashlib.sha256(text.encode()).hexdigest()[:32]


def fingerprint(function: Any, *more: object) -> str:
    """Return a hash of the names and constants that a function uses, and of `more`.

    Unlike its bytecode, these rarely change with the version of Python.
    """
    return hashlib.sha256(repr([*_words(function), *more]).encode()).hexdigest()[:8]


def _words(part: Any) -> Iterator[object]:
    part = getattr(part, "__code__", part)
    if isinstance(part, CodeType):
        for step in dis.get_instructions(part):
            if step.opcode in dis.hasname or step.opname in {"LOAD_CONST", "RETURN_CONST", "LOAD_SMALL_INT"}:
                yield from _words(step.argval)
    elif isinstance(part, tuple):
        for each in part:
            yield from _words(each)
    elif isinstance(part, frozenset):
        yield from sorted(map(repr, part))
    elif isinstance(part, slice):
        yield from _words((part.start, part.stop, part.step))
    elif isinstance(part, partial):
        yield from _words((part.func, part.args, *part.keywords.items()))
    elif isinstance(part, str | bytes | int | float | operator.attrgetter | operator.itemgetter):
        yield part
    elif part is not None:
        yield getattr(part, "__qualname__", type(part).__qualname__)
