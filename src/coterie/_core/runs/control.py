"""Cancels, moves, terminates or deletes a run, without a node. For `retry`, see `tasks/recovery.py`."""

import asyncio
from contextlib import suppress
from functools import partial

from ..cluster.claims import Lost
from ..concurrency.stepping import within
from ..effects import PLAIN, Step
from ..errors import Cancelled, Conflict, DeadlineExceeded
from ..ports.store import ABSENT, Check, Commit
from ..ports.wire import to_failure
from ..storage.commits import erase
from ..storage.contention import Attempts
from ..storage.reading import pages
from . import transitions
from .causes import Cause
from .client import Runs, check_cleaned_up
from .ending import end_run
from .options import RunOptions
from .stalls import RunStalls
from .state import RunRecord, Status, encode
from .writer import RunWriter

_TERMINATE_S = 60.0
_PARTS_PER_PAGE = 8


async def cancel(runs: Runs, path: str, step: Step = PLAIN, *, interrupt: bool = False) -> bool:
    """Cancel a run, so that its steps are undone.

    This changes the record's version, so writes that the owner has in flight can no longer be applied.
    Returns False if the run has ended or, without `interrupt`, is already being undone. Raises `Conflict`
    once the run has reached its pivot.
    """
    cause = Cause.of(to_failure(Cancelled(f"the run {path} was cancelled")))

    def change(run: RunRecord) -> RunRecord | None:
        if run.has_ended or (run.is_being_undone and not interrupt):
            return None
        if run.progress.pivot:
            raise Conflict(
                f"the run {path} cannot be cancelled after its pivot {run.progress.pivot!r}",
                hint="the run must complete; if it is parked, `coterie runs show` says how it can continue",
            )
        if interrupt:
            return transitions.interrupt(run, now=runs.clock.time(), cause=cause)
        return transitions.cancel(run, now=runs.clock.time(), cause=cause)

    return await runs.update(path, change, step)


async def reschedule(runs: Runs, path: str, step: Step = PLAIN, *, when: RunOptions) -> bool:
    """Change when a run is due. Return False if it is due already, and is to begin now."""
    now = await runs.clock.after(0)
    begins_at = max(now, when.begins_at(now))

    def change(run: RunRecord) -> RunRecord | None:
        if run.status not in {Status.SCHEDULED, Status.QUEUED} or run.progress.began or run.is_being_undone:
            raise Conflict(
                f"the run {path} cannot be rescheduled, because it has begun or was cancelled",
                hint="to end the backoff of a retrying run, use retry",
            )
        if run.status is Status.QUEUED and begins_at == now:
            return None
        if run.ownership.has_slot:
            raise Conflict(f"the run {path} cannot be rescheduled, because it has been given its slot")
        moved = transitions.reschedule(run, begins_at=begins_at)
        if 0 < moved.request.expires < begins_at:
            raise Conflict(
                f"the run {path} would expire before that time", hint="cancel it, and start another"
            )
        return transitions.wake(moved, at=now) if begins_at == now else moved

    return await runs.update(path, change, step)


async def terminate(runs: Runs, path: str) -> bool:
    """End a run without undoing anything. Return False if it had already ended."""
    return await within(
        _terminate(runs, path),
        asyncio.get_running_loop().time() + _TERMINATE_S,
        lambda: DeadlineExceeded(f"timed out waiting for the run {path} to terminate", hint="try again"),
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
            await RunStalls(writer).load()  # So that their index entries are deleted too.
            await writer.load_answers()
            await writer.load_output()
            journal = encode(writer.records)
            await end_run(
                writer, partial(transitions.terminate, now=runs.clock.time(), cause=cause, journal=journal)
            )
            if run.ownership.has_slot:
                runs.hints.announce_free_slot(run.routing.queue)
            return True
    raise Conflict(f"cannot terminate the run {path}: too many concurrent changes")


async def delete(runs: Runs, path: str) -> bool:
    """Delete a finished run, which frees its id. Raises `Conflict` if the run is open or may be needed."""
    run, version = await runs.find(path)
    await _check_not_needed(runs, run)
    key = runs.keys.record(path)
    deletes = (key, *runs.storage.indexes(run), *runs.keys.beside_record(path))
    await runs.store.commit(Commit(deletes=deletes, checks=(Check(key, version),)))
    # The parts of large values expire anyway if this is interrupted, or if a new run has taken the id.
    with suppress(Conflict):
        for prefix in (runs.keys.blob_parts(path), runs.keys.output_archive(path)):
            async for parts in pages(runs.store, prefix, size=_PARTS_PER_PAGE):
                # A part without a lease belongs to a run that is just being started.
                await erase(runs.store, [part.key for part in parts if part.lease], (Check(key, ABSENT),))
    return True


async def _check_not_needed(runs: Runs, run: RunRecord) -> None:
    if not run.has_ended:
        raise Conflict(f"the run {run.path} is {run.status}, so it cannot be deleted", hint="cancel it first")
    check_cleaned_up(run)
    if run.request.chunk is not None:
        raise Conflict(
            f"the run {run.path} cannot be deleted, because it holds results of the batch "
            f"{run.request.chunk.batch}"
        )
    if not run.request.started_by:
        return
    starter = await runs.get(run.request.started_by)
    if starter is None:
        return
    if not starter.run.has_ended:
        raise Conflict(f"the unfinished run {starter.run.path} may still need the result of {run.path}")
    if starter.run.status is Status.FAILED and run.request.parent and run.status is not Status.DONE:
        raise Conflict(
            f"a retry of the failed run {starter.run.path} would need its child {run.path}",
            hint="delete that run first",
        )
