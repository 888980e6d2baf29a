"""The records in a run's journal: one for each step, timer and signal. No I/O.

A record is stored under its *position*, which identifies the call (see `replay/positions.py`).
"""

import enum
from collections.abc import Callable, Iterable, Mapping

import msgspec

from ..codec import record_decoder
from ..effects import StepRecord
from .causes import Cause, FailedAttempt

START_SUFFIX = "-until"
"""The position suffix of a start record, which says only that a call has begun and gives its deadline."""
CHILD = "-child/"
"""The key suffix of the journal entry that names a step's child run. The slash excludes it from replay."""
RESUME = f"{CHILD}resume"
"""The key suffix of the entry with which a retry lets a step continue its child, once the body reaches it."""
UNDO = "-undo"
"""The position suffix of the record that says that a step was undone."""
CANCEL = "cancel"
"""The position of the record that marks when the body was notified of the run's cancellation."""
TASK_STEP = "step"
"""The position of the only step of a task."""
TIMER = "timer."
"""The prefix of the positions of timers."""
SIGNAL = "signal."
"""The prefix of the positions of waits for signals."""


class OnRetry(enum.IntEnum):
    """What becomes of a call when its failed run is retried. See `tasks/recovery.py`."""

    EXECUTE = 1
    """The call has failed the run, and is executed again. Its record's result is a step archive."""
    REUSE = 2
    """The call finished after that failure. Its start record holds its outcome until the body needs it."""


class StepDetail(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """The workflow-specific metadata in a journal record, stored in `StepRecord.detail`."""

    at: float
    """When the record was made, in seconds since 1970."""
    arguments: bytes = b""
    """The last of `StepCall.digests`. Empty if the call is not a step."""
    cause: Cause | None = None
    """The error that the call failed with, if any."""
    attempts: int = 1
    """The number of attempts made by the last node that worked on the step."""
    took_s: float = 0.0
    """How long the call took on the last node that worked on it, including all attempts."""
    copied: bool = False
    """Whether a fork copied the record from another run. The new run never undoes a copied step."""
    number: int = 0
    """The record's sequence number. The body receives a run's records in this order."""
    needs_undo: bool = False
    """Whether the step has an `undo` and may have had an effect."""
    interrupted: bool = False
    """Whether a cancellation interrupted the step."""
    until: float = 0.0
    """In a start record, the deadline of the wait or step. In any other record, 0."""
    delay_s: float = 0.0
    """The delay that the body requested, if the call is a timer."""
    interrupts_all: bool = False
    """In the `CANCEL` record, whether even the steps that are not `interruptible` are interrupted."""
    on_retry: OnRetry | None = None
    remote_run: str = ""
    """Names the run of another app that the step has waited for, if any."""
    child: str = ""
    """Refers to the run that the step has started, if any. See `tasks/child_links.py`."""
    failed_attempts: tuple[FailedAttempt, ...] = ()
    """The attempts that the last node has retried."""
    is_cleanup: bool = False
    """Whether the body has called the step while it was handling a bug or a cancellation."""
    is_skipped: bool = False
    """In a start record, that the step counts as never called. The run then has the mark `SKIPS_STEPS`."""

    @property
    def is_from_before_a_retry(self) -> bool:
        """Whether this is the start record of a call that has ended once, and that a retry has reopened."""
        return bool(self.until) and self.on_retry is not None

    @property
    def is_start(self) -> bool:
        """Whether this is the start record of a step, which says only that the step has begun."""
        return bool(self.until and self.arguments)


read_detail: Callable[[bytes], StepDetail] = record_decoder(StepDetail, "a step of a workflow")
read_journal: Callable[[bytes], dict[str, StepRecord]] = record_decoder(
    dict[str, StepRecord], "what a workflow has done"
)
"""Decodes the journal records in a run's record or in a page, by position."""


def ordered_records(records: Mapping[str, StepRecord]) -> dict[str, StepRecord]:
    """Return the latest record of each call and each undo, by position.

    The records are in the order in which the body receives them. Calls that have only a start record come
    last.
    """
    latest: dict[str, StepRecord] = {}
    for position, record in records.items():
        if position.endswith(START_SUFFIX):
            latest.setdefault(position.removesuffix(START_SUFFIX), record)
        else:
            latest[position] = record

    def sort_key(position: str) -> tuple[bool, int, float, str]:
        detail = read_detail(latest[position].detail)
        return bool(detail.until), detail.number, detail.at, position

    return {position: latest[position] for position in sorted(latest, key=sort_key)}


def is_undone(records: Mapping[str, StepRecord], position: str) -> bool:
    """Return whether the undo of the step at `position` has finished."""
    undo = records.get(position + UNDO)
    return undo is not None and not read_detail(undo.detail).is_start


def step_numbers(positions: Iterable[str]) -> dict[str, int]:
    """Map the positions from `ordered_records` to the step numbers that are shown to users."""
    calls = (each for each in positions if each != CANCEL and not each.endswith(UNDO))
    return {position: number for number, position in enumerate(calls, 1)}
