"""What a dead letter is made of: the record of an event, and headers that say what has become of it."""

from __future__ import annotations

import traceback

from coterie._core.ports.log import Record
from coterie._core.ports.store import Store
from coterie._core.telemetry.logs import redact

from .events import OMITTED, PARTITION, RESERVED, TIME, encode

__all__ = ["CALL", "FAILURE", "letter_of"]

CALL = "coterie-call"
"""The header of a letter that holds no event, but a call of a function of the view that it names."""
FAILURE = ("topic", "group", "partition", "offset", "attempts", "error", "trace")
"""The headers that follow the event's own, which may have the same names. A replay drops them."""

_MAX_BYTES = 960_000
_OUTBOX_BYTES = 1024
"""Room for the headers that the outbox adds."""
_MAX_ERROR = 2000
"""How many characters of an error, and of its traceback, a letter keeps."""


def letter_of(
    record: Record,
    published: float,
    place: tuple[str, str, int, int],
    attempts: int,
    error: BaseException,
    *,
    store: Store,
    **further: str,
) -> Record:
    """Return the letter for a record. `place` is its topic, the group that gives up, partition and offset."""
    summary = redact(f"{type(error).__name__}: {error}")[:_MAX_ERROR]
    trace = redact("".join(traceback.format_exception(error)))[-_MAX_ERROR:]
    facts = (*zip(FAILURE, map(str, (*place, attempts, summary, trace)), strict=True), *further.items())
    kept = [each for each in record.headers if each[0] not in {*RESERVED, PARTITION, TIME}]
    letter = Record(record.value, record.key, (*kept, (TIME, str(round(published * 1e6))), *facts))
    # A letter passes through the Store. An event need not, so it may be larger.
    if (size := len(encode(letter))) > min(_MAX_BYTES, store.guarantees.max_value_bytes - _OUTBOX_BYTES):
        return Record(b"", "", (*facts, (OMITTED, f"{size} bytes")))
    return letter
