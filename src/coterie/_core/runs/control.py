"""What a person or a handle can do to a run: cancel, resume, restart, retry or terminate it.

None of this needs a node. For the automatic retries of failed attempts, see `worker/retries.py`.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

from ..cluster.claims import Lost
from ..concurrency.stepping import within
from ..effects import PLAIN, Step
from ..errors import Cancelled, Conflict, DeadlineExceeded
from ..ports.store import Check
from ..ports.wire import to_failure
from ..storage.commits import erase
from ..storage.contention import Attempts
from . import transitions
from .causes import Cause
from .client import Runs
from .ending import end_run
from .history import load_journal
from .journal import CHILD, START_SUFFIX
from .payloads import blob_prefix
from .state import RunRecord, Status, encode
from .writer import RunWriter

__all__ = ["cancel", "restart", "resume", "retry", "terminate"]

_TERMINATE_S = 60.0


async def cancel(runs: Runs, path: str, step: Step = PLAIN) -> bool:
    """Cancel a run, so that its steps are undone.

    This changes the record's version, so writes that the owner has in flight can no longer be applied.
    Returns False if the run has ended or is already being undone. Raises `Conflict` once the run has reached
    its pivot.
    """
    cause = Cause.of(to_failure(Cancelled(f"the run {path} was cancelled")))

    def change(run: RunRecord) -> RunRecord | None:
        if run.has_ended or run.is_being_undone:
            return None
        if run.progress.pivot:
            raise Conflict(
                f"the run {path} cannot be cancelled after its pivot {run.progress.pivot!r}",
                hint="it can only go forward: if it is parked, fix the cause and resume it",
            )
        return transitions.cancel(run, now=runs.clock.time(), cause=cause)

    return await runs.update(path, change, step)


async def resume(runs: Runs, path: str, step: Step = PLAIN) -> bool:
    """Continue a parked run, and return whether it was parked."""

    def change(run: RunRecord) -> RunRecord | None:
        if run.status is not Status.PARKED:
            return None
        return transitions.resume(run, now=runs.clock.time())

    return await runs.update(path, change, step)


async def restart(runs: Runs, path: str) -> bool:
    """Resume a parked run with empty journals for its unfinished steps. Return whether it was parked.

    If the run was parked because of a `RunOutcome.mismatch`, only the start record of that step is erased.
    The entries of child runs are left unchanged.
    """
    stored = await runs.find(path)
    run, version = stored
    if run.status is not Status.PARKED:
        return False
    prefix = runs.keys.journal(path, run.progress.generation)
    journal = await load_journal(runs, run)
    mismatch = run.outcome.mismatch
    stale = []
    if not mismatch:
        for key in journal.step_keys:
            position = key.removeprefix(prefix).partition("/")[0]
            if position not in journal.records and not key.endswith(CHILD):
                stale.append(key)
    elif prefix + mismatch + CHILD not in journal.step_keys:
        # The start record may be in any page, so move all others into the run's record, and delete the pages.
        journal.records.pop(mismatch + START_SUFFIX, None)
        merged = await runs.payloads(path).keep(encode(journal.records))
        version = await runs.replace(stored, transitions.with_journal(run, merged))
        stale = journal.page_keys
    # Delete from the end, so that an interruption leaves no gap in a journal.
    await erase(runs.store, sorted(stale, reverse=True), (Check(runs.keys.record(path), version),))
    return await resume(runs, path)


async def retry(runs: Runs, path: str, step: Step = PLAIN) -> bool:
    """Restart a failed or cancelled run with the same arguments. Return False for any other run."""
    before = await runs.read(path)
    arguments = before.request.arguments
    if before.has_ended and blob_prefix(arguments):  # The blob expires with the finished run.
        payloads = runs.payloads(path)
        arguments = await payloads.keep(await payloads.read(arguments))
    deadline: float = 0
    if before.request.timeout_s:
        deadline = await runs.clock.after(before.request.timeout_s)

    def change(run: RunRecord) -> RunRecord | None:
        if run.status not in {Status.FAILED, Status.CANCELLED}:
            return None
        if run.request.chunk is not None and run.ownership.claims:
            raise Conflict(
                f"the run {path} is a chunk of a batch, so a retry would repeat its effects",
                hint="map the inputs that you still need, with a new id",
            )
        if run.outcome.error:
            raise Conflict(
                f"the run {path} {run.outcome.error}, so a retry would repeat its effects",
                hint="fork it at the step where it has stopped, or start a run with a new id",
            )
        return transitions.retry(run, now=runs.clock.time(), arguments=arguments, deadline=deadline)

    return await runs.update(path, change, step)


async def terminate(runs: Runs, path: str) -> bool:
    """End a run without undoing anything. Return False if it had already ended."""
    return await within(
        _terminate(runs, path),
        asyncio.get_running_loop().time() + _TERMINATE_S,
        lambda: DeadlineExceeded(f"the run {path} was not terminated in time", hint="try again"),
    )


async def _terminate(runs: Runs, path: str) -> bool:
    cause = Cause.of(to_failure(Cancelled(f"the run {path} was terminated")))
    async for _ in Attempts(runs.entropy):
        run, version = await runs.find(path)
        if run.has_ended:
            return False
        writer = RunWriter(runs, run, version)
        with suppress(Lost):
            await writer.apply(partial(transitions.begin_termination, now=runs.clock.time()))
            runs.hints.notify_owner(run)
            await writer.load_journal()
            await writer.load_answers()
            await writer.load_output()
            journal = writer.final_journal()
            await end_run(
                writer, partial(transitions.terminate, now=runs.clock.time(), cause=cause, journal=journal)
            )
            if run.ownership.has_slot:
                runs.hints.announce_free_slot(run.routing.queue)
            return True
    raise Conflict(f"the run {path} changed during each attempt to terminate it")
