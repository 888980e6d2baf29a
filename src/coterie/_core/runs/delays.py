"""Says that a step of a running run waits out a backoff, and lets `retry` end that.

Writing that to the run's record would change its version, and so fence off the other steps in progress. Each
delay is therefore an entry of its own, which is deleted with the journal at the latest.
"""

from __future__ import annotations

from typing import NamedTuple

from ..codec import record_decoder
from ..effects import StepRecord, read_record
from ..ports.store import Put
from ..storage.commits import erase
from ..storage.reading import read_all
from .causes import FailedAttempt
from .client import Runs
from .state import RunRecord, Status, encode

__all__ = ["Delay", "backoff_keys", "end_backoffs", "put_delay", "read_delay", "read_failed_attempts"]


class Delay(NamedTuple):
    """Why one step is not making progress."""

    reason: str
    attempt: int
    """The number of the step's next attempt."""
    is_backoff: bool = True
    """False only in the entries of release 0.4 for a blocked replay."""


_read = record_decoder(Delay, "the delay of a step")
_read_attempts = record_decoder(tuple[FailedAttempt, ...], "the failed attempts of a step")
_MAX_READ = 200


def _prefix(runs: Runs, run: RunRecord) -> str:
    """Return the prefix of the current owner's entries. Those of earlier owners are out of date."""
    return f"{runs.keys.journal(run.path, run.progress.generation)}delays/{run.ownership.claims}/"


def put_delay(
    runs: Runs, run: RunRecord, position: str, delay: Delay, attempts: tuple[FailedAttempt, ...]
) -> Put:
    """Return the write that stores the delay of the step at `position`, and its failed attempts."""
    # Release 0.4 could not read a `Delay` with a further field, but ignores the record's result.
    return Put(_prefix(runs, run) + position, encode(StepRecord("delay", encode(attempts), encode(delay))))


async def read_failed_attempts(runs: Runs, run: RunRecord) -> dict[str, tuple[FailedAttempt, ...]]:
    """Return the failed attempts of up to 200 steps that are waiting out a backoff, by position."""
    if run.status is not Status.RUNNING:
        return {}
    prefix = _prefix(runs, run)
    page = await runs.store.scan(prefix, limit=_MAX_READ)
    stored = {entry.key.removeprefix(prefix): read_record(entry.value).result for entry in page.entries}
    return {position: _read_attempts(attempts) for position, attempts in stored.items() if attempts}


async def read_delay(runs: Runs, run: RunRecord) -> Delay | None:
    """Return the delay of one of a run's steps, if there is any."""
    if run.status is not Status.RUNNING:
        return None
    page = await runs.store.scan(_prefix(runs, run), limit=1)
    if not page.entries:
        return None
    return _read(read_record(page.entries[0].value).detail)


async def backoff_keys(runs: Runs, run: RunRecord) -> list[str]:
    """Return the keys of the delays that are backoffs."""
    entries = await read_all(runs.store, _prefix(runs, run))
    return [entry.key for entry in entries if _read(read_record(entry.value).detail).is_backoff]


async def end_backoffs(runs: Runs, run: RunRecord) -> bool:
    """Have the owner retry the steps that are waiting out a backoff. Return whether there were any."""
    keys = await backoff_keys(runs, run)
    if keys:
        await erase(runs.store, keys, ())
        runs.hints.notify_owner(run)
    return bool(keys)
