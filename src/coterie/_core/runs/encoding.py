"""Decodes the stored value of a run. No I/O.

The value is the run's record. A table that claims runs cannot change their records, so it puts a *note* with
the arguments of `transitions.claim` in front. Whoever reads the value then applies that transition.
"""

import logging
from collections.abc import Mapping
from functools import lru_cache
from typing import NamedTuple

from ..codec import record_decoder
from ..errors import CorruptData
from . import transitions
from .state import RunRecord, encode

_log = logging.getLogger("coterie.workflows")

_NOTE = b"\xc1"
"""Begins a note, and is followed by its length in two bytes. No MessagePack value begins with this byte."""
_HEADER_BYTES = 3


class _Note(NamedTuple):
    owner: str
    node: str
    now: float
    serial: int


_decode_record = record_decoder(RunRecord, "a run of a workflow")
_decode_note = lru_cache(maxsize=1)(record_decoder(_Note, "the claim of a run"))  # Its runs share it.


def claim_note(*, owner: str, node: str, now: float, serial: int) -> bytes:
    """Return the note for a claim. `serial` tells the claims of one owner apart."""
    note = encode(_Note(owner, node, now, serial))
    return _NOTE + len(note).to_bytes(2) + note


def decode_run(value: bytes) -> RunRecord:
    """Return the record of a run. Raises `CorruptData`."""
    if not value.startswith(_NOTE):
        return _decode_record(value)
    end = _HEADER_BYTES + int.from_bytes(value[1:_HEADER_BYTES])
    return apply_note(value[:end], _decode_record(value[end:]))


def apply_note(encoded: bytes, queued: RunRecord) -> RunRecord:
    """Return the record of a run after the claim with this note. Raises `CorruptData`."""
    note = _decode_note(encoded[_HEADER_BYTES:])
    try:
        return transitions.claim(queued, owner=note.owner, node=note.node, now=note.now)
    except transitions.InvalidTransition as error:
        raise CorruptData(f"the columns of a run do not match its record: {error}") from error


def decode_readable(values: Mapping[str, bytes]) -> list[RunRecord]:
    """Decode values by their key, and log those that are corrupt, so that they hide no other runs."""
    records = []
    for key, value in values.items():
        try:
            records.append(decode_run(value))
        except CorruptData as error:
            _log.error("skipping %s, which cannot be read: %s", key, error)
    return records
