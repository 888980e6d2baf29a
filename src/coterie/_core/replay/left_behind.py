"""Finds the undos of the steps that had ended before a retry, and that the body has not reached again.

A retry starts the timers again, so the run can end before it gets as far as before. A second body then runs
ahead, on the recorded outcomes and without waiting. Nothing that it calls is executed. No I/O.
"""

from collections.abc import Callable, Collection
from contextlib import closing

from ..effects import StepRecord
from ..runs.journal import OnRetry, ordered_records, read_detail
from .commands import SleepCall, StepCall, UndoCall
from .replayer import Replayer
from .saga_rules import Records, first_number, left_behind

_MAX_TIMERS = 10_000
"""A body may sleep in an endless loop."""
_MAX_WINNERS = 200


def find_left_behind(
    replayer_of: Callable[[Records], Replayer], records: Records, failed: Collection[str]
) -> list[StepCall]:
    """Return those steps, most recent first. `failed` has the positions of the calls that ended the run."""
    failed_at = first_number(records, failed)
    earlier: dict[str, StepRecord] = {}
    later: dict[str, StepRecord] = {}
    for position, record in ordered_records(records).items():
        detail = read_detail(record.detail)
        if detail.number < failed_at:
            earlier[position] = record
        if detail.on_retry is OnRetry.REUSE or (detail.number > failed_at and not detail.interrupted):
            later[position] = record
    replayer = replayer_of(earlier)
    with closing(replayer.body):
        for _ in replayer.replay():
            pass
        _run_ahead(replayer, later)
        # A step that had failed gets no outcome, so it stays open.
        reopened = [call for call in replayer.body.open.values() if isinstance(call, StepCall) and call.undo]
    wanted = left_behind(records)
    return [call for call in (*reversed(reopened), *replayer.body.to_undo()) if call.position in wanted]


def find_overtaken(replayer_of: Callable[[Records], Replayer], records: Records) -> list[StepCall]:
    """Like `find_left_behind`, for a body that has succeeded, because another branch has won this time.

    Without the outcome of the winner, the body gets as far as before. That is one of the latest calls.
    """
    wanted = len(left_behind(records))
    finished = [at for at, record in ordered_records(records).items() if not read_detail(record.detail).until]
    found: list[StepCall] = []
    for position in reversed(finished[-_MAX_WINNERS:]):
        found = max(found, find_left_behind(replayer_of, records, [position]), key=len)
        if len(found) == wanted:
            break
    return found


def _run_ahead(replayer: Replayer, outcomes: Records) -> None:
    body = replayer.body
    timers: dict[str, float] = {}
    fired = 0
    while body.programming_error is None and fired < _MAX_TIMERS:
        changed = body.take_changes()
        for call in changed:
            if isinstance(call, SleepCall):
                timers[call.position] = body.loop.time() + call.seconds
            elif call.position in outcomes and call.position in body.open and not isinstance(call, UndoCall):
                record = outcomes[call.position]
                replayer.deliver(call.position, record, read_detail(record.detail))
        if changed:
            continue
        timers = {position: due for position, due in timers.items() if position in body.open}
        if not timers:
            return
        earliest = min(timers, key=timers.__getitem__)
        body.answer(body.open[earliest], timers[earliest], None, None)
        fired += 1
