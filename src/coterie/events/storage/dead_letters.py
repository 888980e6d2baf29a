"""Lists, replays and drops dead letters. A dead letter is *open* until it is replayed or dropped.

A Log cannot delete single records, so a marker in the Store says that a letter is resolved. A replay writes
the marker in the commit that publishes the event again. So it happens once, however often it is attempted.
An event of an external topic is not published again, but stored for its group: see `consuming/replays.py`.

A batch that has had an effect is replayed as a whole, through its last letter: see `consuming/parked.py`.
"""

from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import Any, NamedTuple

import msgspec

from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.log import Bounds, Record, Stored
from coterie._core.ports.store import ABSENT, Check, Commit, Put
from coterie._core.storage.commits import erase
from coterie._core.storage.reading import read_all
from coterie.errors import Conflict, NotFound, TooLarge

from ..consuming.parked import BATCH, PARKED, REPLAY
from ..consuming.reading import Position
from ..consuming.replays import replay_writes
from ..events import ID, JOURNAL, OFFSET, OMITTED, ONLY, default_id, header, number_of, without_body
from ..formats.base import when_ready
from ..publishing.publisher import Publisher
from ..topic import BaseTopic, Subscription
from ..views import Views
from .dead_letter_format import CALL, FAILURE
from .keys import RELAY, TopicKeys

_PAGE = 200


class _Partition(NamedTuple):
    """A partition of a dead-letter topic. `prefix` is the key prefix of its resolution markers."""

    publisher: Publisher
    number: int
    prefix: str
    bounds: Bounds


class DeadLetter(msgspec.Struct, frozen=True):
    """An event that `group` failed to handle. `id` is its original partition and offset, such as `3:17`."""

    id: str
    group: str
    stored: Stored
    journal: str
    """The offset under which the failed handler's effects are journaled, or "" if it had none."""
    marker: str
    """The Store key that is written when this dead letter is replayed or dropped."""

    @property
    def partition(self) -> int:
        """The partition of the original event."""
        return int(self.id.partition(":")[0])

    @property
    def offset(self) -> int:
        """The offset of the original event."""
        return int(self.id.partition(":")[2])

    @property
    def is_replayed_with_batch(self) -> bool:
        """Whether this dead letter is part of a batch that is replayed through the batch's last letter."""
        return bool(self.journal) and self.offset < int(self.journal)

    @property
    def execution(self) -> tuple[str, int, str]:
        """Identifies the failed handler call. The dead letters of one batch share this value."""
        return self.group, self.partition, self.journal or self.id


class DeadLetters:
    """The dead letters of all groups of `topic`, wherever the groups send them."""

    def __init__(self, runtime: Runtime, topic: BaseTopic[Any]) -> None:
        self._runtime = runtime
        self._store = runtime.ports.store
        self._topic = topic
        self._keys = TopicKeys(runtime.app.name)
        self._last_replay_us = 0
        self._checked_partitions: set[tuple[str, int]] = set()
        groups = (each for each in runtime.app.declared(Subscription).values() if each.topic is topic)
        self._sources = dict.fromkeys([topic.dead_letters, *filter(None, (g.dead_letter for g in groups))])

    async def open(self) -> AsyncGenerator[DeadLetter]:
        """Yield the dead letters that are neither replayed nor dropped, oldest first in each partition."""
        for publisher, partition, prefix, bounds in await self._partitions():
            resolved = {entry.key for entry in await read_all(self._store, prefix)}
            async for stored in records_within(publisher, partition, bounds):
                facts = dict(stored.record.headers)
                marker = _marker(prefix, stored)
                ours = facts.keys() >= {*FAILURE} and facts["topic"] == self._topic.name
                if ours and marker not in resolved:
                    id_ = f"{facts['partition']}:{facts['offset']}"
                    yield DeadLetter(id_, facts["group"], stored, facts.get(JOURNAL, ""), marker)

    async def check_replay(self, letter: DeadLetter, *, restart: bool = False) -> None:
        """Raise the reason why `replay` would not get a letter's event to its handler, if there is one."""
        app = self._runtime.app
        publisher = self._runtime.bindings[Publisher, self._topic]
        record = letter.stored.record
        view = header(record, CALL)
        drop = f"drop the dead letter {letter.id}"
        if header(record, OMITTED) and not letter.is_replayed_with_batch:
            raise TooLarge(f"the event {letter.id} is too large to replay", hint="drop its dead letter")
        if view and view not in app.state(Views):
            raise NotFound(f"the app no longer has the view {view!r}", hint=drop)
        if letter.group == RELAY:
            await publisher.sender.locate()
        if view or letter.group == RELAY:
            return
        unit = self._unit(letter)
        if unit not in app.declared(Subscription):
            raise NotFound(
                f"the app no longer has the group {letter.group!r}",
                hint=f"replay it with code that has that group, or {drop}",
            )
        unlisted = await when_ready(self._topic._unlisted_type, record)
        if unlisted:
            raise NotFound(f"the format of {self._topic!r} does not list the type {unlisted!r}", hint=drop)
        if letter.journal and not restart and not await self._store.get(self._journal(letter) + PARKED):
            raise NotFound(
                f"the record of the effects of {letter.id} was deleted when its group was moved back",
                hint=f"{drop}, or pass --restart to repeat its effects",
            )
        if (unit, letter.partition) not in self._checked_partitions:
            await publisher.check_not_shared(unit, letter.partition)
            self._checked_partitions.add((unit, letter.partition))

    async def replay(self, letter: DeadLetter, *, restart: bool = False) -> bool:
        """Deliver the event again under its old id, to its group only. False if it is already resolved.

        The handler skips the effects that it has already had, unless `restart` is set.
        """
        if letter.is_replayed_with_batch:
            return await self._resolve(letter)
        if await self._store.get(letter.marker) is not None:
            return False
        await self.check_replay(letter, restart=restart)
        publisher = self._runtime.bindings[Publisher, self._topic]
        record = letter.stored.record
        view = header(record, CALL)
        if view:
            return await self._resolve(letter, self._runtime.app.state(Views)[view]._retried(record))
        failure_begins = max(at for at, (name, _) in enumerate(record.headers) if name == "topic")
        own = record.headers[:failure_begins]
        id_ = dict(own).get(ID) or default_id(
            self._topic.name, letter.partition, letter.offset, letter.stored
        )
        headers = tuple(each for each in own if each[0] != ID)
        if letter.group == RELAY:  # The broker rejected the event, so no group has received it.
            publisher = publisher.sender
        else:
            headers += ((ONLY, f"{letter.group}@{letter.journal}".removesuffix("@")),)
        if restart:
            with suppress(Conflict):  # It is resolved already.
                await self._erase_journal(letter, (PARKED, REPLAY, BATCH), Check(letter.marker, ABSENT))
        if publisher.external is not None and letter.group != RELAY:
            headers += ((ID, id_), (OFFSET, str(letter.offset)))
            return await self._replay_from_store(letter, Record(record.value, record.key, headers))
        if letter.journal.startswith("-"):  # The event was skipped at first: see `consuming/skips.py`.
            headers += ((OFFSET, str(letter.offset)),)
        where = letter.partition if letter.journal else None
        put, partition = await publisher.stage(
            without_body(Record(record.value, record.key, headers)), id_=id_, partition=where
        )
        done = await self._resolve(letter, put)
        publisher.wake(partition)
        return done

    async def _replay_from_store(self, letter: DeadLetter, event: Record) -> bool:
        now_us = int(self._runtime.ports.clock.time() * 1e6)
        self._last_replay_us = max(self._last_replay_us + 1, now_us)
        puts = replay_writes(self._keys, self._unit(letter), letter.partition, event, self._last_replay_us)
        return await self._resolve(letter, *puts)

    def _unit(self, letter: DeadLetter) -> str:
        return f"{letter.group}/{self._topic.name}"

    def _journal(self, letter: DeadLetter) -> str:
        """Return the key prefix of a letter's journal."""
        return f"{self._keys.done(self._unit(letter), letter.partition)}{int(letter.journal):016}/"

    async def drop(self, letter: DeadLetter) -> bool:
        """Resolve a letter without handling it. False if it is already resolved."""
        dropped = await self._resolve(letter)
        if dropped and not letter.is_replayed_with_batch:
            await self._erase_journal(letter, ())
        return dropped

    async def _erase_journal(self, letter: DeadLetter, but: tuple[str, ...], *checks: Check) -> None:
        if letter.journal:
            prefix = self._journal(letter)
            keys = [entry.key for entry in reversed(await read_all(self._store, prefix))]
            await erase(self._store, [key for key in keys if not key[len(prefix) :].startswith(but)], checks)

    async def prune(self) -> None:
        """Delete the "resolved" markers of the dead letters that retention has deleted."""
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

    async def _partitions(self) -> list[_Partition]:
        """Return all partitions that may hold dead letters of this topic."""
        keys = self._keys
        found = []
        for source in self._sources:
            publisher = self._runtime.bindings[Publisher, source]
            await publisher.create()
            for partition in range(source.partitions):
                bounds = await publisher.log.bounds(publisher.name, partition)
                found.append(_Partition(publisher, partition, keys.resolved(source.name, partition), bounds))
        return found


def _marker(prefix: str, letter: Stored) -> str:
    return f"{prefix}{letter.offset:016}/{number_of(letter.record)}"  # A restored Log reuses only offsets.


async def deletable_below(runtime: Runtime, topic: BaseTopic[Any], partition: int, expired: Bounds) -> int:
    """Return the offset below which retention may delete without losing an unresolved dead letter.

    If the app subscribes to the dead letters, only half-handled events and failed view callbacks are kept.
    """
    groups = runtime.app.declared(Subscription).values()
    if topic._holds_dead_letters or any(each.dead_letter is topic for each in groups):
        prefix = TopicKeys(runtime.app.name).resolved(topic.name, partition)
        publisher = runtime.bindings[Publisher, topic]
        signs = (JOURNAL, CALL) if any(each.topic is topic for each in groups) else ("trace",)
        async with aclosing(records_within(publisher, partition, expired)) as letters:
            async for each in letters:
                is_kept = any(header(each.record, name) for name in signs)
                if is_kept and not await runtime.ports.store.get(_marker(prefix, each)):
                    return each.offset
    return expired.next


async def records_within(publisher: Publisher, partition: int, bounds: Bounds) -> AsyncGenerator[Stored]:
    """Yield a partition's records within `bounds`, skipping any that the outbox relay appended twice."""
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
