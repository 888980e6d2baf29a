"""W3C Baggage (https://www.w3.org/TR/baggage/): names and values that follow a request wherever it goes.

It travels as the text of its header, sampled or not, and is checked where it enters the app.
"""

from __future__ import annotations

import re
from urllib.parse import unquote

from ...ports.context import Call, current

__all__ = ["baggage", "baggage_of", "checked_baggage", "entries"]

_MAX_MEMBERS = 64
_MAX_BYTES = 8192
"""W3C demands that this much is passed on."""
_NAME = r"[!#$%&'*+.^_`|~0-9A-Za-z-]++[ \t]*+"
_VALUE = r"=[ \t]*+[!#-+\--:<-\[\]-~]*+[ \t]*+"
_MEMBER = re.compile(rf"{_NAME}{_VALUE}(?:;[ \t]*+{_NAME}(?:{_VALUE})?)*+")


def checked_baggage(header: str | None) -> str | None:
    """Return the members of a header that are well-formed and within the limits, if there are any."""
    if not header:
        return None
    kept, room = list[str](), _MAX_BYTES + 1
    for each in header.split(",", _MAX_MEMBERS)[:_MAX_MEMBERS]:
        if len(member := each.strip(" \t")) < room and _MEMBER.fullmatch(member):
            kept.append(member)
            room -= len(member) + 1
    return ",".join(kept) or None


def baggage_of(call: Call) -> str | None:
    """Return the header that `call` passes on."""
    header = None if call.metadata is None else call.metadata.baggage
    return header if call.span is None else call.span.take_baggage(header)


def baggage() -> dict[str, str]:
    """Return the baggage of the running code. Any client can set it, so base no decision on it."""
    return entries(baggage_of(current()))


def entries(header: str | None) -> dict[str, str]:
    """Return the names and values in a header that was checked."""
    members = (each.partition(";")[0].partition("=") for each in (header or "").split(","))
    return {name.strip(): unquote(value.strip()) for name, _, value in members if name}
