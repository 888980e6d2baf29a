"""`Replays`: the replayed dead letters of an external topic, which wait in the Store for their group.

Appending them to the topic would give them to every other program again. Moving the group's offset back would
make other clients repeat all later events, and Kafka may have deleted the record. So the replay stores the
letter's copy of the event, and the partition's consumer queues it beside the events that it reads.

The copy gets a negative offset, which identifies it in the journal. Its entry is deleted once it is done, and
before the journal record that says so.
"""

from collections.abc import Callable, Iterable, Set

from coterie._core.codec.records import record_decoder
from coterie._core.ports.log import Record, Stored
from coterie._core.ports.store import Commit, Put, Store
from coterie._core.storage.commits import in_parts

from ..events import encode
from ..partitions.groups import Ownership
from ..storage.keys import TopicKeys

_FIRST_OFFSET = -(10**16)
_MAX_LOADED = 200

_read_event: Callable[[bytes], Stored] = record_decoder(Stored, "a replayed dead letter")


def replay_writes(
    keys: TopicKeys, unit: str, partition: int, record: Record, time_us: int
) -> tuple[Put, Put]:
    """Return the writes that replay a record. `time_us` must be unique, and decides the order."""
    event = Stored(_FIRST_OFFSET + time_us, record, time_us / 1e6)
    key = _key(keys.replays(unit, partition), event.offset)
    return Put(key, encode(event)), Put(keys.replay_signal(unit, partition), b"")


def _key(prefix: str, offset: int) -> str:
    return f"{prefix}{offset - _FIRST_OFFSET:016}"


class Replays:
    """Loads and deletes the replays of the partition that `owner` owns. Calls must not overlap."""

    def __init__(self, store: Store, keys: TopicKeys, owner: Ownership) -> None:
        self.may_have_new: bool = False
        self.loaded: set[int] = set()
        """The offsets of the events that were returned, and whose entries may still exist."""
        self._store = store
        self._owner = owner
        self._prefix = keys.replays(owner.unit, owner.partition)

    async def load(self, offsets: Iterable[int]) -> list[Stored]:
        """Return those of these replays that still exist."""
        entries = [await self._store.get(_key(self._prefix, offset)) for offset in sorted(offsets)]
        return self._only_new(each.value for each in entries if each is not None)

    async def load_next(self) -> list[Stored]:
        """Return the oldest replays that are not loaded yet."""
        self.may_have_new = False
        has_more = True
        try:
            page = await self._store.scan(self._prefix, limit=_MAX_LOADED)
            has_more = page.more
        finally:
            self.may_have_new |= has_more
        return self._only_new(each.value for each in page.entries)

    def _only_new(self, values: Iterable[bytes]) -> list[Stored]:
        events = [each for each in map(_read_event, values) if each.offset not in self.loaded]
        self.loaded.update(each.offset for each in events)
        return events

    async def delete(self, offsets: Set[int]) -> None:
        """Delete replays that are done."""
        keys = tuple(_key(self._prefix, offset) for offset in sorted(offsets))
        for part in in_parts(self._store, Commit((), keys), reserve=len(self._owner.checks)):
            await self._owner.commit(part)
        self.loaded -= offsets
