"""Encodes and decodes the stored value of a run. No I/O.

The value is the run's record. A table that claims runs cannot change their records, so it puts a *note* with
the arguments of `transitions.claim` in front. Whoever reads the value then applies that transition.
"""

import logging
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import NamedTuple

from msgspec.structs import replace

from ..codec import PLAIN_PAYLOADS, PayloadHook, record_decoder
from ..errors import CorruptData
from . import transitions
from .causes import with_texts
from .state import RunRecord, Status, encode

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


def encode_run(run: RunRecord, hook: PayloadHook) -> bytes:
    """Return the stored value of a run. Its errors may quote its payloads, so `hook` encodes those too."""
    return encode(_with_errors(run, hook.encode_text) if hook.is_active else run)


def decode_run(value: bytes, hook: PayloadHook = PLAIN_PAYLOADS) -> RunRecord:
    """Return the record of a run. Raises `CorruptData`. Without the app's `hook`, errors stay encoded."""
    if value.startswith(_NOTE):
        end = _HEADER_BYTES + int.from_bytes(value[1:_HEADER_BYTES])
        run = apply_note(value[:end], _decode_record(value[end:]))
    else:
        run = _decode_record(value)
    return _with_errors(run, hook.decode_text) if hook.is_active else run


def _with_errors(run: RunRecord, change: Callable[[str], str]) -> RunRecord:
    progress, outcome, cause = run.progress, run.outcome, run.outcome.cause
    if not (cause or outcome.error or progress.last_error or progress.failed_attempts or run.wait.error):
        return run
    if cause is not None:
        cause = replace(cause, message=change(cause.message), traceback=change(cause.traceback))
    error = _with_message(outcome.error, change) if run.status is Status.RETRYING else change(outcome.error)
    attempts = with_texts(progress.failed_attempts, change)
    return replace(
        run,
        wait=replace(run.wait, error=_with_message(run.wait.error, change)),
        progress=replace(progress, last_error=change(progress.last_error), failed_attempts=attempts),
        outcome=replace(outcome, cause=cause, error=error, traceback=change(outcome.traceback)),
    )


def _with_message(error: str, change: Callable[[str], str]) -> str:
    """Change an error except for its type, by which a run is found. See `error_of`."""
    type_name, colon, message = error.partition(": ")
    return type_name + colon + change(message)


def apply_note(encoded: bytes, queued: RunRecord) -> RunRecord:
    """Return the record of a run after the claim with this note. Raises `CorruptData`."""
    note = _decode_note(encoded[_HEADER_BYTES:])
    try:
        return transitions.claim(queued, owner=note.owner, node=note.node, now=note.now)
    except transitions.InvalidTransition as error:
        raise CorruptData(f"the columns of a run do not match its record: {error}") from error


def decode_readable(values: Mapping[str, bytes], hook: PayloadHook = PLAIN_PAYLOADS) -> list[RunRecord]:
    """Decode values by their key, and log those that are corrupt, so that they hide no other runs."""
    records = []
    for key, value in values.items():
        try:
            records.append(decode_run(value, hook))
        except CorruptData as error:
            _log.error("skipping %s, which cannot be read: %s", key, error)
    return records
