"""What a group has handled of events that the log has lost, because an older copy of it was restored.

New events get the offsets of the lost ones. So nothing may say that these are done.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from coterie._core.effects.journal import Journal, StepRecord
from coterie._core.ports.store import Commit, Put
from coterie._core.storage.commits import in_parts

from .events import encode
from .partitions.groups import Ownership
from .progress import Cursor

__all__ = ["forget_lost", "offsets_of"]


def offsets_of(key: str, record: StepRecord) -> Collection[int]:
    """Return the offsets that a record says are done: those that it lists, or else the one in its key."""
    if record.detail:
        together: list[int] = msgspec.msgpack.decode(record.detail)
        return together
    return (int(key.split("/")[6]),)


async def forget_lost(journal: Journal, owner: Ownership, cursor: Cursor, end: int) -> Cursor:
    """Delete the records of events from the offset `end` on; return the cursor, without them."""
    for key, (record, _) in (await journal.read()).items():
        offsets = offsets_of(key, record)
        kept = [offset for offset in offsets if offset < end]
        if len(kept) < len(offsets):
            rest = Put(
                f"{journal.prefix}{max(kept, default=0):016}", encode(StepRecord("event", b"", encode(kept)))
            )
            await owner.commit(Commit((rest,) if kept else (), (key,)))
    pages = (key for key in journal.keys if "/" in key[len(journal.prefix) :])
    lost = Commit((), tuple(sorted(key for key in pages if int(key.split("/")[6]) >= end)))
    for part in in_parts(journal.store, lost, reserve=len(owner.checks)):
        await owner.commit(part)  # Or one without an answer could arrive late, and delete new pages.
    journal.keys.clear()
    journal.forget()
    return cursor.below(end)
