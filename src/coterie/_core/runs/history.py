"""Reads what a run has done so far, from its record and the pages of its journal."""

import asyncio
from typing import NamedTuple

from ..effects import StepRecord
from ..errors import Conflict
from ..ports.store import Store
from ..storage.contention import Attempts
from ..storage.reading import pages
from . import transitions
from .client import Runs
from .journal import TASK_STEP, StepDetail, ordered_records, read_detail, read_journal
from .keys import RunKeys
from .payloads import Payloads, is_verbatim
from .state import RunRecord, Status, encode


class StoredJournal(NamedTuple):
    """The journal of a run's current generation."""

    records: dict[str, StepRecord]
    """The records of the body's calls, by position."""
    page_keys: list[str]
    """The keys of the pages that hold some of those records."""
    step_keys: list[str]
    """The keys of the entries that the steps have stored for themselves."""


class RunHistory(NamedTuple):
    """A run with its arguments and result loaded, and its records in the order of `ordered_records`."""

    run: RunRecord
    records: dict[str, StepRecord]


async def load_journal(runs: Runs, run: RunRecord) -> StoredJournal:
    """Read the journal of a run's current generation."""
    return await load_journal_from(runs.store, runs.keys, runs.payloads(run.path), run)


async def load_journal_from(store: Store, keys: RunKeys, payloads: Payloads, run: RunRecord) -> StoredJournal:
    """Like `load_journal`, for a caller without a runtime, such as a migration."""
    journal = StoredJournal({}, [], [])
    if run.progress.journal:
        journal.records.update(read_journal(await payloads.read(run.progress.journal)))
    if run.has_ended:
        return journal
    prefix = keys.journal(run.path, run.progress.generation)
    async for entries in pages(store, prefix):
        for entry in entries:
            if "/" in entry.key.removeprefix(prefix):
                journal.step_keys.append(entry.key)
            else:
                journal.page_keys.append(entry.key)
                journal.records.update(read_journal(await payloads.read(entry.value)))
        await asyncio.sleep(0)  # An embedded engine may answer without yielding.
    return journal


async def read_history(runs: Runs, path: str) -> RunHistory:
    """Read a run and the records of its current generation. Raises `NotFound` if there is no such run."""
    payloads = runs.payloads(path)
    async for _ in Attempts(runs.entropy):
        before = await runs.read(path)
        journal = await load_journal(runs, before)
        run = await runs.read(path)
        if run.progress.generation != before.progress.generation or run.has_ended != before.has_ended:
            continue  # The pages were being deleted.
        if before.status is Status.PARKED and run.progress.journal != before.progress.journal:
            continue  # A retry was moving the pages into the record.
        arguments = await payloads.read(run.request.arguments)
        result = await payloads.read(run.outcome.result)
        if run.has_ended and not run.progress.journal:
            journal.records[TASK_STEP] = _record_of_task(run, result)
        run = transitions.with_payloads(run, arguments=arguments, result=result, journal=run.progress.journal)
        return RunHistory(run, ordered_records(journal.records))
    raise Conflict(f"cannot read the run {path}: too many concurrent changes", hint="try again")


def _record_of_task(run: RunRecord, result: bytes) -> StepRecord:
    """Build the record of the only step of a finished task, which stores no journal."""
    detail = StepDetail(
        run.outcome.ended,
        cause=run.outcome.cause,
        attempts=run.progress.attempts,
        took_s=run.outcome.ended - max(run.progress.began, run.request.created),  # A fork inherits `began`.
        number=1,
    )
    return StepRecord(run.name, result, encode(detail))


async def with_result_loaded(runs: Runs, run: RunRecord) -> RunRecord:
    """Return a settled run with its result in place of the stored form, and without its other values."""
    result = run.outcome.result
    if not is_verbatim(result):
        result = await runs.payloads(run.path).read(result)
    return transitions.with_payloads(run, arguments=b"", result=result, journal=b"")


async def last_step_at(runs: Runs, run: RunRecord) -> float:
    """Return the time of the latest record of a run in progress, or when the run began."""
    journal = await load_journal(runs, run)
    times = [read_detail(record.detail).at for record in journal.records.values()]
    # A fork inherits `began` from the original run, so that time is earlier than its creation.
    return max(run.progress.began, run.request.created, *times)
