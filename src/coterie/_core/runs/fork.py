"""Forks a run: starts a new run that reuses the results of its first steps."""

import math
from collections.abc import Mapping

from msgspec.structs import replace

from ..effects import StepRecord
from ..errors import Conflict, InvalidArgument
from ..ports.context import context_of, principal_in
from ..ports.store import ABSENT
from . import transitions
from .client import Runs
from .history import read_history
from .journal import CANCEL, START_SUFFIX, UNDO, read_detail, step_numbers
from .state import GIVEN_KEY, RESUMES_CHILDREN, RunRequest, encode, path_of

_UNINHERITED_MARKS = (GIVEN_KEY, RESUMES_CHILDREN)
"""A fork has its own keys and its own children."""


async def fork(runs: Runs, path: str, step: str = "", id_: str = "") -> str:
    """Start a run that reuses the records of the run `path` from before `step`. Return its path.

    `step` is the step's name, or its number if the run has several steps of that name. Without a step, the
    new run reuses nothing. It never undoes the work of the original run. Raises `InvalidArgument` if there is
    no such step, and `Conflict` if an earlier step was undone.
    """
    original, records = await read_history(runs, path)
    if original.request.chunk is not None:
        raise InvalidArgument(
            f"the run {path} is a chunk of a batch, so it cannot be forked",
            hint="map its inputs with a new id",
        )
    new_id = id_ or runs.entropy.identifier()
    payloads = runs.payloads(path_of(original.workflow, new_id))
    journal = b""
    if step:
        journal = await payloads.keep_records(encode(_copy_records_before(step, records, path)))
    now = runs.clock.time()
    deadline: float = 0
    if original.request.timeout_s:
        deadline = await runs.clock.after(original.request.timeout_s)
    request = RunRequest(
        arguments=await payloads.keep(original.request.arguments),
        digest=original.request.digest,
        created=now,
        salt=now,
        context=context_of(None, principal_in(original.request.context)),
        attributes=original.request.attributes,
        patches=tuple(each for each in original.request.patches if not each.startswith(_UNINHERITED_MARKS)),
        timeout_s=original.request.timeout_s,
        deadline=deadline,
    )
    run = transitions.fork(original, new_id, request, journal=journal)
    try:
        await runs.store.commit(runs.storage.change(None, ABSENT, run))
    except Conflict:
        raise Conflict(f"the run {run.path} already exists", hint="give the new run another id") from None
    runs.hints.announce(run)
    return run.path


def _copy_records_before(step: str, records: Mapping[str, StepRecord], path: str) -> dict[str, StepRecord]:
    details = {position: read_detail(record.detail) for position, record in records.items()}
    numbers = step_numbers(position for position in records if not details[position].is_start)
    matches = [
        position for position, number in numbers.items() if step in {records[position].name, str(number)}
    ]
    if len(matches) != 1:
        choices = ", ".join(f"{number} {records[position].name}" for position, number in numbers.items())
        raise InvalidArgument(
            f"the run {path} has {len(matches) or 'no'} steps {step!r}",
            hint=f"name one by its number: {choices or 'it has no steps'}",
        )
    fork_at = details[matches[0]].number or math.inf
    if CANCEL in details:  # The new run is not cancelled, so it gets no records from after the cancellation.
        fork_at = min(fork_at, details[CANCEL].number)
    copies = {}
    for position, record in records.items():
        if 0 < details[position].number < fork_at:
            detail = replace(details[position], copied=True, on_retry=None)
            copies[position] = StepRecord(record.name, record.result, encode(detail))
        elif details[position].is_skipped:  # Later calls have their positions because of it.
            copies[position + START_SUFFIX] = record
    # An undo from before the fork point, such as for a loser of `first`, is copied as part of the history. A
    # later undo would leave the new run relying on a step that was undone.
    for position in copies:
        undo = position + UNDO
        if undo in records and undo not in copies:
            raise Conflict(
                f"the run {path} has undone a step before {step!r}: {records[undo].name}",
                hint="fork it from the beginning",
            )
    return copies
