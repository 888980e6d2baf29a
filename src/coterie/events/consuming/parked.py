"""`ParkedJournal`: keeps the journal of a dead-lettered event, so that a replay does not repeat its effects.

Besides the recorded effects, the journal has these entries:

    parked           the dead letter is unresolved, so the consumer must not delete the journal
    replay.<offset>  replaces `parked` on a replay: delete the journal once the event at this offset is done
    batch.<part>     the events of a batch. Replaying the last event's dead letter replays them all
"""

from collections.abc import Sequence

from coterie._core.codec.records import record_decoder
from coterie._core.effects.journal import RAW, Journal, StepRecord
from coterie._core.ports.log import Stored
from coterie._core.ports.store import Commit, Put
from coterie._core.storage.commits import piece_bytes
from coterie._core.storage.reading import read_all

from ..events import encode
from ..partitions.groups import Ownership

PARKED = "parked"
REPLAY = "replay."
BATCH = "batch."

_read_batch = record_decoder(list[Stored], "the events of a batch")


class ParkedJournal:
    """The journal entries of the dead-lettered event at `offset`, which are kept for its replay."""

    def __init__(self, journal: Journal, owner: Ownership, offset: int) -> None:
        self.prefix: str = f"{journal.prefix}{offset:016}/"
        self._journal = journal
        self._owner = owner

    async def mark(self) -> Put:
        """Return the write that marks this journal as kept, and exempt it from the consumer's cleanup."""
        put = await self._journal.put(self.prefix + PARKED, StepRecord(PARKED))
        self._journal.keys -= {key for key in self._journal.keys if key.startswith(self.prefix)}
        return put

    async def keep_batch(self, events: Sequence[Stored]) -> None:
        """Copy a batch's events to the Store before dead-lettering them, as the Log may delete them."""
        if await self._journal.store.get(self.prefix + PARKED) is None:
            body = encode(events)
            size = piece_bytes(self._journal.store)
            for part, at in enumerate(range(0, len(body), size)):
                record = StepRecord(BATCH, RAW + body[at : at + size])
                put = await self._journal.put(f"{self.prefix}{BATCH}{part:04}", record)
                await self._owner.commit(Commit((put,)))

    async def resume(self, event: Stored) -> Sequence[Stored]:
        """Record that `event` replays this journal's dead letter. Return the stored batch, if any."""
        journal = self._journal
        key = f"{self.prefix}{REPLAY}{event.offset}"
        if await journal.store.get(key) is None:
            put = await journal.put(key, StepRecord(REPLAY))
            await self._owner.commit(Commit((put,), (self.prefix + PARKED,)))
        parts = [
            await journal.open(each.value) for each in await read_all(journal.store, self.prefix + BATCH)
        ]
        return _read_batch(b"".join(part.result[1:] for part in parts)) if parts else ()
