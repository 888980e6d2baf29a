"""Dead letters as an operator sees them: each is open until it is replayed or dropped.

A Log cannot delete single records, so a marker in the Store says that a letter is resolved. A replay writes
the marker in the commit that publishes the event again. So it happens once, however often it is attempted.

A batch that has had an effect is replayed as a whole, by the letter of its last event: see `parked`.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import Any

import msgspec

from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.log import Bounds, Record, Stored
from coterie._core.ports.store import ABSENT, Check, Commit, Put
from coterie._core.storage.commits import erase
from coterie._core.storage.reading import read_all
from coterie.errors import Conflict, NotFound, TooLarge

from .dead_letter_format import CALL, FAILURE
from .events import ID, JOURNAL, OMITTED, ONLY, default_id, header, number_of
from .keys import RELAY, TopicKeys
from .parked import BATCH, PARKED, REPLAY
from .publishing import Publisher
from .reading import Position
from .topic import BaseTopic, Subscription
from .views import Views

__all__ = ["DeadLetter", "DeadLetters", "expendable_below", "records_within"]

_PAGE = 200


class DeadLetter(msgspec.Struct, frozen=True):
    """An event that `group` has given up. Its `id` is the partition and offset that it had: `3:17`."""

    id: str
    group: str
    stored: Stored
    journal: str
    """The offset under which the effects of its handler are recorded. Empty if it had none."""
    marker: str
    """The key that exists once the letter is resolved."""

    @property
    def partition(self) -> int:
        """The partition that its event had."""
        return int(self.id.partition(":")[0])

    @property
    def offset(self) -> int:
        """The offset that its event had."""
        return int(self.id.partition(":")[2])

    @property
    def is_follower(self) -> bool:
        """Whether another letter stands for its batch."""
        return bool(self.journal) and self.offset < int(self.journal)

    @property
    def execution(self) -> tuple[str, int, str]:
        """What it has in common with the other letters of its batch, and with no others."""
        return self.group, self.partition, self.journal or self.id


class DeadLetters:
    """The dead letters of all groups of `topic`, wherever the groups send them."""

    def __init__(self, runtime: Runtime, topic: BaseTopic[Any]) -> None:
        self._runtime = runtime
        self._store = runtime.ports.store
        self._topic = topic
        groups = (each for each in runtime.app.declared(Subscription).values() if each.topic is topic)
        self._sources = dict.fromkeys([topic.dead_letters, *filter(None, (g.dead_letter for g in groups))])

    async def open(self) -> AsyncGenerator[DeadLetter, None]:
        """Yield the letters that are open now, the oldest of each partition first."""
        for publisher, partition, prefix, bounds in await self._partitions():
            resolved = {entry.key for entry in await read_all(self._store, prefix)}
            async for stored in records_within(publisher, partition, bounds):
                facts = dict(stored.record.headers)
                marker = _marker(prefix, stored)
                ours = facts.keys() >= {*FAILURE} and facts["topic"] == self._topic.name
                if ours and marker not in resolved:
                    id_ = f"{facts['partition']}:{facts['offset']}"
                    yield DeadLetter(id_, facts["group"], stored, facts.get(JOURNAL, ""), marker)

    async def replay(self, letter: DeadLetter, *, restart: bool = False) -> bool:
        """Publish the event again under its old id, for its group only. False if it is already resolved.

        Its handler continues where it was, or with `restart` forgets the effects that it has had.
        """
        if letter.is_follower:
            return await self._resolve(letter)
        publisher = self._runtime.bindings[Publisher, self._topic]
        record = letter.stored.record
        if header(record, OMITTED):
            raise TooLarge(f"the event {letter.id} is too large to replay", hint="drop its dead letter")
        if name := header(record, CALL):
            if (view := self._runtime.app.state(Views).get(name)) is None:
                raise NotFound(
                    f"the app no longer has the view {name!r}", hint=f"drop the letter {letter.id}"
                )
            return await self._resolve(letter, view.retried(record))
        own = record.headers[: max(at for at, (name, _) in enumerate(record.headers) if name == "topic")]
        id_ = dict(own).get(ID) or default_id(
            self._topic.name, letter.partition, letter.offset, letter.stored
        )
        headers = tuple(each for each in own if each[0] != ID)
        if letter.group == RELAY:  # The broker has refused it, so no group has had it.
            publisher = publisher.sender
        else:
            headers += ((ONLY, f"{letter.group}@{letter.journal}".removesuffix("@")),)
        if restart:
            with suppress(Conflict):  # It is resolved already.
                await self._erase_journal(letter, (PARKED, REPLAY, BATCH), Check(letter.marker, ABSENT))
        where = letter.partition if letter.journal else None
        put, partition = await publisher.stage(
            Record(record.value, record.key, headers), id_=id_, partition=where
        )
        done = await self._resolve(letter, put)
        publisher.wake(partition)
        return done

    async def drop(self, letter: DeadLetter) -> bool:
        """Resolve a letter without handling it. False if it is already resolved."""
        dropped = await self._resolve(letter)
        if dropped and not letter.is_follower:
            await self._erase_journal(letter, ())
        return dropped

    async def _erase_journal(self, letter: DeadLetter, but: tuple[str, ...], *checks: Check) -> None:
        if letter.journal:
            done = TopicKeys(self._runtime.app.name).done(
                f"{letter.group}/{self._topic.name}", letter.partition
            )
            prefix = f"{done}{int(letter.journal):016}/"
            keys = [entry.key for entry in reversed(await read_all(self._store, prefix))]
            await erase(self._store, [key for key in keys if not key[len(prefix) :].startswith(but)], checks)

    async def prune(self) -> None:
        """Delete the markers of letters that retention has deleted."""
        for _, _, prefix, bounds in await self._partitions():
            entries = await read_all(self._store, prefix)
            stale = tuple(entry.key for entry in entries if entry.key < f"{prefix}{bounds.first:016}")
            await erase(self._store, stale)

    async def _resolve(self, letter: DeadLetter, *puts: Put) -> bool:
        try:
            marker = letter.marker
            await self._store.commit(Commit((Put(marker, b""), *puts), (), (Check(marker, ABSENT),)))
        except Conflict:
            return False
        return True

    async def _partitions(self) -> list[tuple[Publisher, int, str, Bounds]]:
        """Return each partition that may hold letters, with the prefix of its markers and its bounds."""
        keys, found = TopicKeys(self._runtime.app.name), []
        for source in self._sources:
            publisher = self._runtime.bindings[Publisher, source]
            await publisher.create()
            for partition in range(source.partitions):
                bounds = await publisher.log.bounds(publisher.name, partition)
                found.append((publisher, partition, keys.resolved(source.name, partition), bounds))
        return found


def _marker(prefix: str, letter: Stored) -> str:
    return f"{prefix}{letter.offset:016}/{number_of(letter.record)}"  # A restored Log reuses only offsets.


async def expendable_below(runtime: Runtime, topic: BaseTopic[Any], partition: int, expired: Bounds) -> int:
    """Return up to which offset retention may delete: it keeps open letters.

    If the program handles the letters itself, it only keeps those that have work half done.
    """
    groups = runtime.app.declared(Subscription).values()
    if topic.holds_dead_letters or any(each.dead_letter is topic for each in groups):
        prefix = TopicKeys(runtime.app.name).resolved(topic.name, partition)
        publisher = runtime.bindings[Publisher, topic]
        signs = (JOURNAL, CALL) if any(each.topic is topic for each in groups) else ("trace",)
        async with aclosing(records_within(publisher, partition, expired)) as letters:
            async for each in letters:
                is_kept = any(header(each.record, name) for name in signs)
                if is_kept and not await runtime.ports.store.get(_marker(prefix, each)):
                    return each.offset
    return expired.next


async def records_within(
    publisher: Publisher, partition: int, bounds: Bounds
) -> AsyncGenerator[Stored, None]:
    """Yield the records within `bounds`, without the relay's duplicates."""
    position = Position(bounds.first)
    while position.offset < bounds.next:
        segment = await publisher.log.read(publisher.name, partition, position.offset, limit=_PAGE)
        if segment.next_offset <= position.offset:
            return
        for stored in segment.records:
            if stored.offset < bounds.next and not position.repeats(stored):
                yield stored
            position = position.after(stored)
        position = Position(segment.next_offset, position.number)
