"""The stored form of a dead letter: the event's record, plus headers that describe the failure."""

import traceback
from typing import NamedTuple

from coterie._core.codec import PayloadHook
from coterie._core.ports.log import Record
from coterie._core.ports.store import Store
from coterie._core.telemetry.logs import redact

from ..events import OFFSET, OMITTED, PARTITION, RESERVED, TIME, encode, without_body

CALL = "coterie-call"
"""The header of a dead letter that holds a view's failed callback, not an event. It names the view."""
FAILURE = ("topic", "group", "partition", "offset", "attempts", "error", "trace")
"""The headers that describe a dead letter's failure. They follow the event's own; a replay drops them."""

_MAX_BYTES = 960_000
_OUTBOX_BYTES = 1024
"""Room for the headers that the outbox adds."""
_MAX_ERROR = 2000
"""How many characters of the error message, and of the traceback, a dead letter keeps."""


class Origin(NamedTuple):
    """Where a dead-lettered event was stored, and which consumer group failed to handle it."""

    topic: str
    group: str
    partition: int
    offset: int


def build_dead_letter(
    record: Record,
    published: float,
    origin: Origin,
    attempts: int,
    error: BaseException,
    *,
    store: Store,
    hook: PayloadHook,
    **further: str,
) -> Record:
    """Build the dead letter for a failed event. If it would be too large, the event itself is omitted."""
    summary = f"{type(error).__name__}: {hook.encode_text(redact(str(error))[:_MAX_ERROR])}"
    trace = hook.encode_text(redact("".join(traceback.format_exception(error)))[-_MAX_ERROR:])
    values = map(str, (*origin, attempts, summary, trace))
    facts = (*zip(FAILURE, values, strict=True), *further.items())
    kept = [each for each in record.headers if each[0] not in {*RESERVED, OFFSET, PARTITION, TIME}]
    letter = Record(record.value, record.key, (*kept, (TIME, str(round(published * 1e6))), *facts))
    letter = without_body(letter)
    # A letter passes through the Store. An event need not, so it may be larger.
    size = len(encode(letter))
    if size > min(_MAX_BYTES, store.guarantees.max_value_bytes - _OUTBOX_BYTES):
        return Record(b"", "", (*facts, (OMITTED, f"{size} bytes")))
    return letter
