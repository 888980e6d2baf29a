"""Says that a step of a workflow waits out a backoff, and lets `retry` end that.

Writing that to the run's record would change its version, and so fence off the other steps in progress. Each
delay is therefore an entry of its own, which is deleted with the journal at the latest.
"""

from typing import NamedTuple

from msgspec.structs import replace

from ..codec import record_decoder
from ..effects import StepRecord, read_record
from ..errors import Conflict
from ..ports.store import Check, Commit, Entry, Put
from ..storage.reading import read_all
from .causes import FailedAttempt, with_texts
from .client import Runs
from .state import RunRecord, Status, StoredRun, encode


class Delay(NamedTuple):
    """Why one step is not making progress."""

    reason: str
    attempt: int
    """The number of the step's next attempt."""
    is_backoff: bool = True
    """False once `retry` has ended the backoff. The entry stays, because it has the failed attempts."""


class DelayedStep(NamedTuple):
    """A step that is not making progress. Older entries have no failed attempts."""

    position: str
    delay: Delay
    failed_attempts: tuple[FailedAttempt, ...]


_read = record_decoder(Delay, "the delay of a step")
_read_attempts = record_decoder(tuple[FailedAttempt, ...], "the failed attempts of a step")


def is_delay_key(runs: Runs, run: RunRecord, key: str) -> bool:
    """Return whether a key in a run's journal is that of a delay, of any owner."""
    return key.startswith(_common_prefix(runs, run))


def _common_prefix(runs: Runs, run: RunRecord) -> str:
    return f"{runs.keys.journal(run.path, run.progress.generation)}delays/"


def _prefix(runs: Runs, run: RunRecord) -> str:
    """Return the prefix of the last owner's entries. Those of earlier owners are out of date."""
    return f"{_common_prefix(runs, run)}{run.ownership.claims}/"


def put_delay(
    runs: Runs, run: RunRecord, position: str, delay: Delay, attempts: tuple[FailedAttempt, ...]
) -> Put:
    """Return the write that stores the delay of the step at `position`, and its failed attempts."""
    encoded = runs.payload_hook.encode_text
    delay, attempts = delay._replace(reason=encoded(delay.reason)), with_texts(attempts, encoded)
    return Put(_prefix(runs, run) + position, encode(StepRecord("delay", encode(attempts), encode(delay))))


async def read_delays(runs: Runs, run: RunRecord, *, limit: int = 100) -> list[DelayedStep]:
    """Return some steps that are waiting out a backoff. The one by whose error the run is found is first."""
    if run.status not in {Status.RUNNING, Status.WAITING}:
        return []
    page = await runs.store.scan(_prefix(runs, run), limit=limit)
    delayed = [read_delay(runs, entry) for entry in page.entries]
    return sorted(delayed, key=lambda each: all(a.error != run.wait.error for a in each.failed_attempts[-1:]))


def read_delay(runs: Runs, entry: Entry) -> DelayedStep:
    """Decode the entry of a delay."""
    decoded = runs.payload_hook.decode_text
    record = read_record(entry.value)
    attempts = _read_attempts(record.result) if record.result else ()
    delay = _read(record.detail)
    delay = delay._replace(reason=decoded(delay.reason))
    return DelayedStep(entry.key.rpartition("/")[2], delay, with_texts(attempts, decoded))


async def backoffs_of(runs: Runs, run: RunRecord) -> dict[str, Entry]:
    """Return the entries of the backoffs that `retry` has not ended, by their keys."""
    entries = await read_all(runs.store, _prefix(runs, run))
    return {entry.key: entry for entry in entries if _read(read_record(entry.value).detail).is_backoff}


async def end_backoffs(runs: Runs, stored: StoredRun) -> bool:
    """End the backoffs of a run's steps, and return whether there were any. A waiting run must be woken."""
    unchanged = Check(runs.keys.record(stored.run.path), stored.version)
    entries = await backoffs_of(runs, stored.run)
    for key, entry in entries.items():
        record = read_record(entry.value)
        ended = replace(record, detail=encode(_read(record.detail)._replace(is_backoff=False)))
        try:
            await runs.store.commit(
                Commit((Put(key, encode(ended)),), checks=(unchanged, Check(key, entry.version)))
            )
        except Conflict:  # Unless the run has changed, this backoff has just ended by itself.
            if (await runs.find(stored.run.path)).version != stored.version:
                raise
    if entries:
        runs.hints.notify_owner(stored.run)
    return bool(entries)
