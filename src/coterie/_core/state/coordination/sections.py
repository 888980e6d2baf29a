"""Locks within executions (rule 8): code that runs again takes its locks anew.

If it was interrupted while it held one, it may only go on if nobody has held that lock since. The tail of the
queue tells: everybody who asks for the lock overwrites it, and an interrupted holder leaves its own there.
Readers do not disturb each other, so each leaves its mark in a key of its own, and a writer deletes them all.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec

from ...errors import Conflict, DeadlineExceeded, LeaseLost, Unavailable
from ...kernel.commits import joined
from ...kernel.executions import Ask, Execution, RecordedStep, Section, ownership_lost, recording
from ...ports.store import Commit
from .lease import Lease

__all__ = ["begin_section", "break_section", "end_section", "send_request"]


async def begin_section(
    execution: Execution, lock: str, mark: bytes, acquire: Callable[[bytes, bool], Awaitable[Lease]]
) -> Lease:
    """Take a lock as a step.

    `acquire(mark, again)` leaves the mark behind; or, `again`, gives its lease the mark that it finds.
    `mark` is new, or empty for a semaphore with several places, which protects no data.
    """
    # An unfinished section holds the lock until the replay is over, so earlier sections have to come first.
    ask = Ask(f"take {lock}", keeps_turn=not execution.will_replay(f"release {lock}"))
    # That a lock is not free is an answer, which code may act upon.
    async with RecordedStep(execution, ask, (DeadlineExceeded,)) as step:
        if step.record is None:
            lease = await acquire(mark, False)
        else:
            token, mark = msgspec.msgpack.decode(step.answer, type=tuple[int, bytes])
            lease = await acquire(mark, True)
            if execution.will_replay(f"release {lock}"):
                lease.token = token  # The section is over, and may have written it.
        lease.section = execution, execution.enter(lock, intact=lease.mark == mark)
        if step.record is None:
            await step.saw(msgspec.msgpack.encode((lease.token, mark)))
    return lease


async def send_request(commit: Commit, send: Callable[[Commit], Awaitable[int]]) -> int:
    """Enter a lock's queue, but only while the attempt lasts. A late request would overwrite a new mark."""
    if (execution := recording()) is None:
        return await send(commit)
    conditions, journal = execution.pages.conditions(), execution.pages.journal
    try:
        return await send(joined(commit, conditions))
    except Conflict as refusal:
        if (lost := await ownership_lost(journal.store, conditions)) is not None:
            raise lost from refusal
        raise
    except Unavailable:  # It may still arrive, so the conditions have to change.
        execution.has_written = True
        journal.on_doubt()
        raise


def break_section(section: tuple[Execution, Section] | None, error: LeaseLost) -> None:
    """End the attempt that a section belongs to, because its lock was lost."""
    if section is not None:
        section[0].stop(error)


async def end_section(lease: Lease, *, well: bool) -> None:
    """End the section of a lease. Call this before the lease is given back.

    If the section has had an effect and ended `well`, its release is recorded as an effect too.
    """
    if lease.section is None:
        return
    (execution, section), lease.section = lease.section, None
    execution.leave(section)
    if well and not execution.is_over:
        async with RecordedStep(execution, Ask(f"release {section.lock}")) as step:
            if step.record is None and execution.effects > section.effects:
                await step.commit(Commit(), execution.pages.journal.store.commit)
            elif step.record is None:
                await step.saw(b"")
    # The journal may end within the section if it has any page, or if another task may yet store one.
    may_be_recorded = bool(execution.pages.keys) or len(execution.branches.running) > 1
    if section.is_intact and (well or not may_be_recorded):
        lease.mark = b""
