"""Locks inside journaled executions. Code that runs again acquires its locks again.

A *section* is the part of an execution that holds a lock. If an attempt was interrupted in a section, the
next attempt may continue that section only if nobody else has held the lock since.

To detect this, the holder writes a unique *mark* to the tail key of the lock's queue. An interrupted holder
leaves its mark there, and every other request for the lock overwrites it. Readers do not invalidate each
other's sections, so each reader writes its mark to a separate key, and a writer deletes all those keys.
"""

from collections.abc import Awaitable, Callable

import msgspec

from ..effects import Execution, OperationId, RecordedStep, Section, ownership_lost, recording
from ..errors import Conflict, DeadlineExceeded, LeaseLost, Unavailable
from ..ports.store import Commit
from ..storage.commits import joined
from .lease import Lease


async def begin_section(
    execution: Execution, lock: str, mark: bytes, acquire: Callable[[bytes, bool], Awaitable[Lease]]
) -> Lease:
    """Acquire a lock as a recorded step of `execution`.

    `acquire(mark, again)` acquires the lock and writes the mark. If `again` is true, it instead sets
    `lease.mark` to the mark that it finds. `mark` is a fresh unique value, or empty for a semaphore with
    several slots, which protects no data.
    """
    # An unfinished section holds the lock until the replay ends, so earlier sections must replay first.
    operation_id = OperationId(f"take {lock}", keeps_turn=not execution.will_replay(f"release {lock}"))
    # A timeout is recorded as a result, because user code may act on the lock not being free.
    async with RecordedStep(execution, operation_id, (DeadlineExceeded,)) as step:
        if step.record is None:
            lease = await acquire(mark, False)
        else:
            token, mark = msgspec.msgpack.decode(step.answer, type=tuple[int, bytes])
            lease = await acquire(mark, True)
            if execution.will_replay(f"release {lock}"):
                lease.token = token  # The finished section may have written its original token somewhere.
        lease._section = execution, execution.enter(lock, intact=lease._mark == mark)
        if step.record is None:
            await step.record_read(msgspec.msgpack.encode((lease.token, mark)))
    return lease


async def send_request(commit: Commit, send: Callable[[Commit], Awaitable[int]]) -> int:
    """Commit a lock request on the condition that the current attempt still owns its execution.

    Otherwise a delayed request could overwrite the mark of a newer attempt.
    """
    if (execution := recording()) is None:
        return await send(commit)
    conditions = execution.pages.conditions()
    journal = execution.pages.journal
    try:
        return await send(joined(commit, conditions))
    except Conflict as refusal:
        lost = await ownership_lost(journal.store, conditions)
        if lost is not None:
            raise lost from refusal
        raise
    except Unavailable:  # The commit may still arrive, so its conditions must be invalidated.
        execution.has_written = True
        journal.on_doubt()
        raise


def break_section(section: tuple[Execution, Section] | None, error: LeaseLost) -> None:
    """Abort the attempt that a section belongs to, because the section's lock was lost."""
    if section is not None:
        section[0].stop(error)


async def end_section(lease: Lease, *, well: bool) -> None:
    """End the section of a lease. Call this before releasing the lease.

    `well` means that the section ended without an error. If so, and if the section had an effect, the release
    is recorded as an effect too.
    """
    if lease._section is None:
        return
    execution, section = lease._section
    lease._section = None
    execution.leave(section)
    if well and not execution.is_over:
        async with RecordedStep(execution, OperationId(f"release {section.lock}")) as step:
            if step.record is None and execution.effects > section.effects:
                await step.commit(Commit(), execution.pages.journal.store.commit)
            elif step.record is None:
                await step.record_read(b"")
    # Keep the mark if the journal could end inside this section. That is possible if the journal has any
    # page, or if another task may still store one.
    may_be_recorded = bool(execution.pages.keys) or len(execution.branches.running) > 1
    if section.is_intact and (well or not may_be_recorded):
        lease._mark = b""
