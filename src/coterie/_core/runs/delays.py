"""Says that a step of a running run waits out a backoff, and lets `retry` end that.

Writing that to the run's record would change its version, and so fence off the other steps in progress. Each
delay is therefore an entry of its own, which is deleted with the journal at the latest.
"""

from typing import NamedTuple

from ..codec import record_decoder
from ..effects import StepRecord, read_record
from ..ports.store import Put
from ..storage.commits import erase
from ..storage.reading import read_all
from .causes import FailedAttempt, with_texts
from .client import Runs
from .state import RunRecord, Status, encode


class Delay(NamedTuple):
    """Why one step is not making progress."""

    reason: str
    attempt: int
    """The number of the step's next attempt."""
    is_backoff: bool = True
    """Unused. Stored entries have a value at this place."""


class DelayedStep(NamedTuple):
    """A step that is not making progress. Older entries have no failed attempts."""

    position: str
    delay: Delay
    failed_attempts: tuple[FailedAttempt, ...]


_read = record_decoder(Delay, "the delay of a step")
_read_attempts = record_decoder(tuple[FailedAttempt, ...], "the failed attempts of a step")


def _prefix(runs: Runs, run: RunRecord) -> str:
    """Return the prefix of the current owner's entries. Those of earlier owners are out of date."""
    return f"{runs.keys.journal(run.path, run.progress.generation)}delays/{run.ownership.claims}/"


def put_delay(
    runs: Runs, run: RunRecord, position: str, delay: Delay, attempts: tuple[FailedAttempt, ...]
) -> Put:
    """Return the write that stores the delay of the step at `position`, and its failed attempts."""
    encoded = runs.payload_hook.encode_text
    delay, attempts = delay._replace(reason=encoded(delay.reason)), with_texts(attempts, encoded)
    return Put(_prefix(runs, run) + position, encode(StepRecord("delay", encode(attempts), encode(delay))))


async def read_delays(runs: Runs, run: RunRecord, *, limit: int) -> list[DelayedStep]:
    """Return up to `limit` steps of a run that are waiting out a backoff."""
    if run.status is not Status.RUNNING:
        return []
    prefix = _prefix(runs, run)
    decoded = runs.payload_hook.decode_text
    delayed = []
    for entry in (await runs.store.scan(prefix, limit=limit)).entries:
        record = read_record(entry.value)
        attempts = _read_attempts(record.result) if record.result else ()
        delay = _read(record.detail)
        delay = delay._replace(reason=decoded(delay.reason))
        delayed.append(DelayedStep(entry.key.removeprefix(prefix), delay, with_texts(attempts, decoded)))
    return delayed


async def backoff_keys(runs: Runs, run: RunRecord) -> list[str]:
    """Return the keys of the delays."""
    return [entry.key for entry in await read_all(runs.store, _prefix(runs, run))]


async def end_backoffs(runs: Runs, run: RunRecord) -> bool:
    """Have the owner retry the steps that are waiting out a backoff. Return whether there were any."""
    keys = await backoff_keys(runs, run)
    if keys:
        await erase(runs.store, keys, ())
        runs.hints.notify_owner(run)
    return bool(keys)
