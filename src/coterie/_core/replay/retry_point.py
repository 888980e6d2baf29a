"""Finds the calls that have failed a run, at which a retry would continue. No I/O."""

import math
from collections.abc import Collection, Mapping
from typing import NamedTuple

from ..effects import StepRecord
from ..runs.journal import CANCEL, TIMER, UNDO, StepDetail, read_detail
from .body import Body

_CLEANED_UP = "has run steps after its failure, as in an `except` block, and they may have undone others"
_READ_THE_CLOCK = "has called now() after a step failed, so a retry may repeat later steps with another time"


class RetryPoint(NamedTuple):
    """The positions of the calls that have failed a run, and its `RunOutcome.retry_risk`."""

    failed: Collection[str] = ()
    risk: str = ""

    def is_safe(self, records: Mapping[str, StepRecord]) -> bool:
        """Return whether a retry could continue here: there is no risk, and nothing was undone since."""
        return not self.risk and bool(self.failed) and not undos_since(records, self.failed)


def undos_since(records: Mapping[str, StepRecord], failed: Collection[str]) -> list[StepRecord]:
    """Return the undos since the first failed call. An earlier one, as for a loser of `first`, is history."""
    failed_at = min((read_detail(records[position].detail).number for position in failed), default=math.inf)
    undos = (record for position, record in records.items() if position.endswith(UNDO))
    return [record for record in undos if read_detail(record.detail).number >= failed_at]


def find_retry_point(body: Body, records: Mapping[str, StepRecord]) -> RetryPoint:
    """Return where a retry would continue a body that has failed or was cancelled."""
    details = {position: read_detail(record.detail) for position, record in records.items()}
    finished = {position: detail for position, detail in details.items() if not detail.until}
    failed = _failed_calls(body, finished)
    if failed:
        first = min((finished[position] for position in failed), key=lambda detail: detail.number)
        later = {position for position, detail in finished.items() if detail.number > first.number}
        # The steps that were cancelled because of the failure are still to be done.
        failed |= {position for position in later & body.failures.cancelled if finished[position].cause}
        if later - failed and body.clock_read_at >= first.at:
            return RetryPoint(failed, _cleanup_risk(body) or _READ_THE_CLOCK)
    return RetryPoint(failed, _cleanup_risk(body))


def _failed_calls(body: Body, finished: Mapping[str, StepDetail]) -> set[str]:
    # The final undos are included, so that a retry knows them from earlier ones.
    failed = {CANCEL, *(position + UNDO for position in body.undoable)}
    if body.ended is not None and body.ended.raised is not None:
        steps = body.failures.positions_behind(body.ended.raised)
        timers = [position for position in finished if position.startswith(TIMER)]
        failed |= steps
        if not steps and timers and isinstance(body.ended.error, TimeoutError):
            failed.add(max(timers, key=lambda position: finished[position].number))
    return failed & finished.keys()


def _cleanup_risk(body: Body) -> str:
    ended = body.ended
    if ended is None or ended.raised is None:
        return "was stuck or has ignored its timeout, so a retry may take another path"
    if body.failures.has_cleaned_up_after(ended.raised):
        return _CLEANED_UP
    return ""
