"""`ParkedJournal`: the journal of a handler that has given up after an effect. Its dead letter names it.

Beside the pages, it has these entries:

    parked           it waits for a person, so the consumer must not delete it
    replay.<offset>  in place of that: it ends with the event at this offset, which replays the letter
    batch.<part>     the events of a batch. The letter of the last one stands for all of them
"""

from __future__ import annotations

from collections.abc import Sequence

from coterie._core.codec.records import record_decoder
from coterie._core.effects.journal import RAW, Journal, StepRecord
from coterie._core.ports.log import Stored
from coterie._core.ports.store import Commit, Put
from coterie._core.storage.commits import piece_bytes
from coterie._core.storage.reading import read_all

from .events import encode
from .partitions.groups import Ownership

__all__ = ["BATCH", "PARKED", "REPLAY", "ParkedJournal"]

PARKED, REPLAY, BATCH = "parked", "replay.", "batch."

_read_batch = record_decoder(list[Stored], "the events of a batch")


class ParkedJournal:
    """The entries under `offset` in the journal of a partition."""

    def __init__(self, journal: Journal, owner: Ownership, offset: int) -> None:
        self.prefix: str = f"{journal.prefix}{offset:016}/"
        self._journal = journal
        self._owner = owner

    async def mark(self) -> Put:
        """Return the write that parks it. The consumer forgets its entries, and so does not delete them."""
        put = await self._journal.put(self.prefix + PARKED, StepRecord(PARKED))
        self._journal.keys -= {key for key in self._journal.keys if key.startswith(self.prefix)}
        return put

    async def keep_batch(self, events: Sequence[Stored]) -> None:
        """Store the events of a batch before the first is given up. The Log may not have them later."""
        if await self._journal.store.get(self.prefix + PARKED) is None:
            body, size = encode(events), piece_bytes(self._journal.store)
            for part, at in enumerate(range(0, len(body), size)):
                record = StepRecord(BATCH, RAW + body[at : at + size])
                await self._owner.commit(
                    Commit((await self._journal.put(f"{self.prefix}{BATCH}{part:04}", record),))
                )

    async def resume(self, event: Stored) -> Sequence[Stored]:
        """Note that `event` replays its dead letter. Return the events of its batch, if it has one."""
        journal, key = self._journal, f"{self.prefix}{REPLAY}{event.offset}"
        if await journal.store.get(key) is None:
            await self._owner.commit(
                Commit((await journal.put(key, StepRecord(REPLAY)),), (self.prefix + PARKED,))
            )
        parts = [
            await journal.open(each.value) for each in await read_all(journal.store, self.prefix + BATCH)
        ]
        return _read_batch(b"".join(part.result[1:] for part in parts)) if parts else ()
