"""Histories as JSON lines: one record a line, the fields of `HistoryRecord`, others ignored."""

from collections import deque
from collections.abc import Iterable
from itertools import chain, groupby
from operator import attrgetter
from pathlib import Path

import msgspec

from coterie.errors import InvalidArgument

from .operations import History, HistoryRecord

_EXPECTED = (
    'expected an object such as {"process": 0, "type": "invoke", "f": "write", "key": "x", "value": 1,'
    ' "time": 1000}; type is invoke, ok, fail or info'
)
_decoder = msgspec.json.Decoder(HistoryRecord)
_encoder = msgspec.json.Encoder()


def read_history(path: str | Path) -> History:
    """Read a history from a file of JSON lines; blank lines are skipped.

    Raises `InvalidArgument` that names the file, the line and what was expected.
    """
    try:
        data = Path(path).read_bytes()
    except OSError as error:
        raise InvalidArgument(f"{path} cannot be read: {error.strerror}") from error
    return decode_history(data, source=str(path))


def decode_history(data: bytes | str, *, source: str = "history") -> History:
    """Return the history that JSON lines hold. Raises `InvalidArgument` as `read_history` does."""
    data = _without_byte_order_mark(data.encode() if isinstance(data, str) else data, source)
    try:
        operations = _decoder.decode_lines(data)
    except msgspec.DecodeError:
        # Decode again line by line below: the quick way does not say which line is wrong.
        operations = None
    lines = data.splitlines()
    if operations is not None and len(operations) == len(lines):
        return History(operations, source=source)
    numbered = [(number, line) for number, line in enumerate(lines, 1) if line.strip()]
    records = [_decode_line(line, number, source) for number, line in numbered]
    return History(records, source=source, lines=[number for number, _ in numbered])


def _without_byte_order_mark(data: bytes, source: str) -> bytes:
    try:
        return data.decode("utf-8-sig").encode()
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise InvalidArgument(f"{source}, line {line}: it is not UTF-8", hint="save it as UTF-8") from error


def _decode_line(line: bytes, number: int, source: str) -> HistoryRecord:
    try:
        return _decoder.decode(line)
    except msgspec.DecodeError as error:
        raise InvalidArgument(f"{source}, line {number}: {error}", hint=_EXPECTED) from error


def encode_history(operations: Iterable[HistoryRecord]) -> bytes:
    """Return the records as JSON lines. Raises `InvalidArgument` for a value that is not JSON."""
    lines = []
    for position, operation in enumerate(operations):
        try:
            lines.append(_encoder.encode(operation))
        except (TypeError, ValueError) as error:
            raise InvalidArgument(f"record {position} of the history is not JSON: {error}") from error
    return b"".join(line + b"\n" for line in lines)


def write_history(path: str | Path, operations: Iterable[HistoryRecord]) -> None:
    """Write the records to a file as JSON lines."""
    Path(path).write_bytes(encode_history(operations))


def merge_histories(*histories: Iterable[HistoryRecord]) -> History:
    """Return one history with all records sorted by `time`, for clients that recorded separately.

    Their clocks must agree. Operations of different processes that touch at one instant count as concurrent,
    so that a coarse clock raises no false alarm. Each process keeps its own order. Raises `InvalidArgument`
    if the records have no times.
    """
    records = sorted(chain.from_iterable(histories), key=attrgetter("time"))
    if len(histories) > 1 and records and records[0].time == records[-1].time:
        raise InvalidArgument(
            "histories without times cannot be merged", hint="record the `time` of each operation, in ns"
        )
    merged: list[HistoryRecord] = []
    moments: list[int] = []
    for _, instant in groupby(records, attrgetter("time")):
        ordered, ambiguous = _order(list(instant))
        places = [*range(len(merged), len(merged) + len(ordered))]
        if ambiguous:
            rank = sorted(range(len(ordered)), key=lambda index: ordered[index].type != "invoke")
            places = [place for _, place in sorted(zip(rank, places, strict=True))]
        merged += ordered
        moments += places
    return History(merged, source="merged history", moments=moments)


def _order(records: list[HistoryRecord]) -> tuple[list[HistoryRecord], bool]:
    """Order records with equal timestamps, invocations first as far as each process's own order allows.

    Also returns whether the order is ambiguous, because several processes have more than one record.
    """
    waiting: dict[int | str, deque[HistoryRecord]] = {}
    for record in records:
        waiting.setdefault(record.process, deque()).append(record)
    ambiguous = sum(len(mine) > 1 for mine in waiting.values()) > 1
    ordered = []
    while waiting:
        process = min(waiting, key=lambda each: (waiting[each][0].type != "invoke", -len(waiting[each])))
        ordered.append(waiting[process].popleft())
        if not waiting[process]:
            del waiting[process]
    return ordered, ambiguous
