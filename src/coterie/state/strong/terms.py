"""Terms: the values that an index finds entries by, as text that sorts as they do. No I/O.

Each part of a term is a letter for its type, some digits, and a full stop. So a tuple sorts right before the
tuples that begin with it, as in FoundationDB's tuple layer.
"""

from __future__ import annotations

import enum
import hashlib
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

from ...errors import InvalidArgument
from ...ports.store import Entry, Put

__all__ = ["MAX_LENGTH", "encode", "pointer", "shortened", "target"]

MAX_LENGTH = 256
_MAX_EXPONENT = 5000
_COMPLEMENT = str.maketrans("0123456789", "9876543210")


def encode(term: Any) -> str:
    """Return the text of a term. Equal terms have the same text, such as 1 and 1.0."""
    match term:
        case enum.Enum():
            return encode(term.value)
        case str():
            text = "s" + term.encode(errors="surrogatepass").hex()
        case tuple():
            return "".join(f"t{encode(p)}." if isinstance(p, tuple) else encode(p) for p in term)
        case None:
            text = "a"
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
    digits = f"{number:e}".partition("e")[0].replace(".", "").strip("-0")
    magnitude = f"{number.adjusted() + _MAX_EXPONENT:04}{digits}"
    return f"1{magnitude.translate(_COMPLEMENT)}z" if number < 0 else f"3{magnitude}"


def shortened(text: str, limit: int = MAX_LENGTH) -> str:
    """Return `text` with everything after `limit` bytes replaced by a hash."""
    encoded = text.encode(errors="surrogatepass")
    if len(encoded) <= limit:
        return text
    return encoded[:limit].decode(errors="ignore") + hashlib.sha256(encoded).hexdigest()[:32]


def pointer(prefix: str, key: str) -> Put:
    """Return a record that points to the entry `key`. A long key goes into the record's value."""
    short = shortened(key)
    return Put(f"{prefix}|{short}", b"" if short == key else key.encode(errors="surrogatepass"))


def target(record: Entry) -> str:
    """Return the key that a `pointer` points to."""
    return record.value.decode() or record.key.partition("|")[2]
