"""Derives the columns of a run's row from its record. No I/O.

Nodes use the columns only to find runs. They read values from the record, so a value that JSON or PostgreSQL
cannot hold is only approximated here.
"""

import re
from functools import lru_cache
from typing import NamedTuple

import msgspec

from ..codec import as_plain_data
from ..codec.payloads import without_encoded_text
from ..errors import CorruptData, CoterieError, error_of_code
from ..ports.run_table import RunColumns
from ..storage.names import quoted
from ..telemetry.logs import redact
from .encoding import decode_run
from .keys import RunKeys
from .payloads import is_verbatim
from .ready_queues import Need, ReadyQueue, rank_of
from .state import LATEST, RunRecord, Status

OPAQUE = "~opaque"
"""The name of an argument that is never shown, such as the encoded message of a Celery task."""

_MAX_SHOWN_BYTES = 8192
_ESCAPE = re.compile(rb"\\u0000|\\.")


def describe_run(key: str, value: bytes) -> RunColumns:
    """Return the columns for a stored value. A corrupt value is parked, so that it holds up nothing else."""
    app, _, task, id_, _ = key.split("/")
    try:
        return columns_of(app, decode_run(value))
    except CorruptData as error:
        columns = RunColumns(app=app, task=task, task_version=1, id=id_, status=Status.PARKED, sort_at=0)
        columns.created = 0
        columns.error_type = class_name(error.code)
        columns.error_message = _as_text(error.message)
        return columns


def columns_of(app: str, run: RunRecord) -> RunColumns:
    """Return the columns for a run of `app`."""
    columns = RunColumns(
        app=app,
        task=run.name,
        task_version=run.version,
        id=run.id,
        status=run.status,
        sort_at=run.wait.queued_at or run.wait.wake_at or run.request.created,
        created=run.request.created,
        began=run.progress.began or None,
        ended=run.outcome.ended or None,
        wake_at=run.wait.wake_at or None,
        due_at=run.wait.wake_at or None,
        queue=run.routing.queue or None,
        owner=run.ownership.owner or None,
        attempts=run.progress.attempts,
        attributes=dict(run.request.attributes) or None,
        arguments=arguments_as_json(run.request.arguments),
        has_parent=None if run.is_top_level else True,
    )
    if run.times_out_at:
        columns.due_at = min(run.times_out_at, run.wait.wake_at or LATEST)
        columns.deadline = run.request.deadline or None
    if run.has_ended:
        if run.request.chunk is not None:
            columns.batch = run.request.chunk.batch
            columns.inputs = run.request.chunk.inputs
            columns.failed_inputs = run.failed_inputs
    else:
        _add_place_in_queue(columns, run)
    error = error_of(run)
    if error is not None:
        columns.error_type = error.type_name
        columns.error_message = error.message
    return columns


def _add_place_in_queue(columns: RunColumns, run: RunRecord) -> None:
    columns.queue_key = quoted(run.routing.key)
    columns.has_slot = run.ownership.has_slot or run.holds_key
    if run.ownership.lender:
        columns.lender = RunKeys(columns.app).record(run.ownership.lender)
    if run.status is Status.QUEUED:
        ready = ReadyQueue.of(run)
        columns.ready = ready.group(run.workflow)
        columns.rank = 0
        if ready.need is Need.SLOT:
            columns.rank = rank_of(run)


class RunError(NamedTuple):
    """The error by which a run is found and grouped."""

    type_name: str
    message: str


@lru_cache
def class_name(type_name: str) -> str:
    """Replace the code of one of Coterie's errors, which a failed run stores, with the name of its class."""
    error = error_of_code(type_name)
    if error is CoterieError:
        return type_name
    return error.__name__


def error_of(run: RunRecord) -> RunError | None:
    """Return why a run is retrying, is parked, is being undone or did not succeed, or retries a step."""
    outcome = run.outcome
    if run.status is Status.RETRYING:  # See `format_error`.
        type_name, _, message = outcome.error.partition(": ")
    elif run.status is Status.PARKED:
        type_name = outcome.error_type or "Parked"
        message = outcome.error
    elif outcome.cause is not None:
        type_name = outcome.cause.type_name
        message = outcome.cause.message
    elif run.wait.error:
        type_name, _, message = run.wait.error.partition(": ")
    else:
        return None
    return RunError(_as_text(class_name(type_name)), _as_text(redact(without_encoded_text(message))))


def _as_text(text: str) -> str:
    return text.replace("\0", "\N{REPLACEMENT CHARACTER}")


def visible_arguments(arguments: bytes) -> dict[str, object]:
    """Decode a run's arguments for people, by name, without knowing their types."""
    by_name: dict[str, object] = as_plain_data(arguments, dict[str, object])
    by_name.pop(OPAQUE, None)
    return by_name


def arguments_as_json(arguments: bytes) -> msgspec.Raw | None:
    """Return stored arguments as a JSON object, unless they are large or a payload codec hides them."""
    if not is_verbatim(arguments):
        return None
    try:
        json = msgspec.json.encode(visible_arguments(arguments))
    except TypeError, ValueError, RecursionError, msgspec.MsgspecError:  # Such as a tuple as a key.
        return None
    if len(json) > _MAX_SHOWN_BYTES:
        return None
    if b"\\u0000" in json:
        json = _ESCAPE.sub(lambda escape: escape[0].replace(b"u0000", b"ufffd"), json)
    return msgspec.Raw(json)
