"""`ReplicaFollower`: reads the Log into a replica, and delivers the replica's tail.

Each read begins with the last record that the replica has. If that is not there, the Log was trimmed or
restored, and the node loads the engine's state anew. A restored engine wins, as it does for strong maps:
otherwise the steps that run again would count twice.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import NoReturn

from coterie._core.concurrency.background import cancel_and_wait, wait_at_most
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.log import Log, Record, Stored
from coterie.errors import CorruptData, CoterieError, NotFound, Outcome, Unavailable

from .changes import batch_of
from .logged import Began, Delivered, Logged, LogPosition, LogRecord, RecordCodec, Redone
from .replica import Replica
from .snapshots import Snapshots
from .spec import prefix_of, topic_of

__all__ = ["ReplicaFollower"]

_PAGE = 200
_VERIFY_S = 60.0
"""How often an idle node makes sure that the Log is still the same."""
_STUCK_S = 1.0
_REDO_S = 5.0
"""How long the engine may take for a record of changes that are made again. Writes wait meanwhile."""
_GATHER_S = 0.025
"""After a delivery, changes that nobody waits for gather this long. Each record costs every node a sync."""


class ReplicaFollower:
    """Keeps one replica in step with the engine."""

    def __init__(self, runtime: Runtime, log: Log, replica: Replica) -> None:
        ports, app = runtime.ports, runtime.app.name
        self.replica: Replica = replica
        self.codec: RecordCodec = RecordCodec(replica.name, runtime.app.payload_hook, ports.entropy)
        self.log: Log = log
        self.topic: str = topic_of(app, replica.name)
        self.snapshots: Snapshots = Snapshots(
            ports.store, prefix_of(app, replica.name), runtime.app.payload_hook, ports.entropy
        )
        self.problem: str = ""
        """Why its last attempt has failed; empty if it has not."""
        self.read_at: float = float("-inf")
        """By the loop's clock: the replica has all that was appended before this time."""
        self._entropy = ports.entropy
        self._time = asyncio.get_running_loop().time
        self._reading = asyncio.Lock()
        self._begun = self._ended = 0
        """How many reads to the end have begun, and the number of the last that has succeeded."""
        self._wanted, self._awaited = asyncio.Event(), asyncio.Event()
        self._busy_since: float | None = None
        self._wants_end = False
        replica.on_write = self._note_tail
        self._note_tail()

    def _note_tail(self) -> None:
        """Wake `run`. `waiting_s` counts even if that hangs, pauses after a failure, or has yet to begin."""
        if self.replica.view.changes and self._busy_since is None:
            self._busy_since = self._time()
        self._wanted.set()

    @property
    def waiting_s(self) -> float:
        """For how long the tail has made no progress."""
        if self._busy_since is None or not self.replica.view.changes:
            return 0.0
        return self._time() - self._busy_since

    @property
    def is_cut_off(self) -> bool:
        """Whether the engine fails, or is slow to take the tail."""
        return bool(self.problem) or self.waiting_s > _STUCK_S

    async def run(self) -> NoReturn:
        """Read and deliver until cancelled, or until the engine fails."""
        replica, until = self.replica, 0
        try:
            while True:
                self._note_tail()
                self._wanted.clear()
                if self._wants_end or self.problem:
                    self._wants_end = False
                    await self.read_to_end()
                else:
                    await self.read(until)
                while batch := batch_of(replica.undelivered()):
                    await self._deliver(Delivered(replica.logged.generation, batch))
                self._busy_since, self.problem = None, ""
                until = await self._wait()
        except CoterieError as error:
            self.problem = error.message
            raise

    async def _deliver(self, record: Delivered) -> None:
        self._awaited.clear()
        is_whole = len(record.changes) == len(self.replica.view.changes)
        await self.append(record)
        if record.changes[0].dot in self.replica.view.changes and not self.replica.gaps:
            raise CorruptData(f"the Log has skipped a change of {self.replica}")
        self._busy_since, self.problem = self._time(), ""
        if is_whole:
            await wait_at_most(self._awaited, _GATHER_S)

    async def _wait(self) -> int:
        """Wait for something to read or to deliver. Return an offset up to which the Log has records."""
        offset = self.replica.logged.head.position.offset + 1
        appended = asyncio.ensure_future(self.log.wait(self.topic, 0, offset))
        tasks = [appended, asyncio.ensure_future(self._wanted.wait())]
        try:
            timeout_s = _STUCK_S if self.replica.view.changes else _VERIFY_S
            await asyncio.wait(tasks, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            if not appended.done():
                return 0
            with suppress(NotFound):  # The next read deals with it.
                appended.result()
            return offset + 1
        finally:
            await cancel_and_wait(tasks)

    def hurry(self) -> None:
        """Have the Log read to its end soon."""
        self._wants_end = True
        self._awaited.set()
        self._wanted.set()

    async def append(self, record: LogRecord) -> None:
        """Append a record, and return when the replica has read it. Whether it has counted shows there."""
        try:
            offset = await self._append(record)
        except NotFound:
            offset = -1
        await self.read(offset + 1)

    def _append(self, record: LogRecord) -> Awaitable[int]:
        return self.log.append(self.topic, 0, [Record(self.codec.encode(record))])

    async def read_to_end(self) -> None:
        """Return when the replica has all that was appended before this call. Callers share their reads."""
        needed = self._begun + 1
        async with self._reading:
            if self._ended < needed:
                self._begun, began = self._begun + 1, self._time()
                try:
                    await self._read((await self.log.bounds(self.topic, 0)).next)
                except NotFound:
                    await self._load()
                self._ended, self.read_at = self._begun, began

    async def read(self, until: int) -> None:
        """Make sure that the Log is the same, and read at least the records below the offset `until`."""
        async with self._reading:
            try:
                await self._read(until)
            except NotFound:
                await self._load()

    async def _read(self, until: int) -> None:
        while True:
            last = self.replica.logged.head.position
            new = await self._after(last, until)
            if new is None or not self.replica.take(last, new, self.codec):
                return await self._load()
            if not new or new[-1].offset + 1 >= until:
                return None
            await asyncio.sleep(0)

    async def _after(self, last: LogPosition, until: int) -> Sequence[Stored] | None:
        """Return the next records, or None if the Log no longer has `last`."""
        read = partial(self.log.read, self.topic, 0)
        page = await read(last.offset, limit=_PAGE)
        first, new = page.records[:1], page.records[1:]
        if first and not new and page.next_offset < until:  # One record may fill a page.
            page = await read(last.offset + 1, limit=_PAGE)
            first, new = (await read(last.offset, limit=1)).records, page.records
        return new if [*map(LogPosition.of, first)] == [last] else None

    async def _load(self) -> None:
        """Replace the replica's state by the engine's. Begin a generation if that has lost something."""
        await self.log.create(self.topic, 1)
        mine, ended = self.replica.logged, None
        while True:
            manifest, version = await self.snapshots.manifest()
            try:
                logged = await self.snapshots.load(manifest)
                is_same = logged.head.count > mine.head.count and logged.seen.dominates(mine.seen)
                is_same |= await self._catch_up(logged, mine.head.position.id)
            except CorruptData:
                if (await self.snapshots.manifest())[1] == version:
                    raise
                continue
            if (await self.snapshots.manifest())[1] != version:  # The Log may have been trimmed meanwhile.
                continue
            ours, theirs = mine.head.generations[1:], logged.head.generations[1:]
            has_begun = ended not in {None, logged.generation}
            if is_same or has_begun or ours[:1] != theirs[:1] or mine.generation in theirs[:-1]:
                break
            await self._begin(logged)
            ended = logged.generation
        await self.replica.replace(logged, partial(self._deliver_again, logged))

    async def _deliver_again(self, logged: Logged, record: Redone) -> None:
        """Append a record, and read up to it into a state that is not yet the replica's."""
        try:
            async with asyncio.timeout(_REDO_S):
                offset = await self._append(record)
                while logged.head.position.offset < offset:
                    if not (new := await self._after(logged.head.position, offset + 1)):
                        break
                    for stored in new:
                        for _ in logged.take(stored, self.codec.decode(stored)):
                            pass
        except TimeoutError:
            raise Unavailable("the restored engine does not take this node's changes") from None
        has_moved = any(after != logged.last_of(writer) for writer, (after, _) in record.spans.items())
        if not has_moved or logged.generation != record.generation:
            raise Unavailable("the Log was restored or trimmed while this node made its changes again")

    async def _catch_up(self, logged: Logged, wanted: int) -> bool:
        """Apply the records that follow a snapshot. Return whether the Log has the record `wanted`."""
        base, has_base, has_wanted, oldest = logged.head.position.id, False, False, None
        async for stored in self._records():
            id_, oldest = LogPosition.of(stored).id, oldest or stored
            has_wanted |= id_ == wanted
            if id_ == base:  # Offsets change when the data moves to another engine.
                has_base, logged.head.position = True, LogPosition.of(stored)
                continue
            record = self.codec.decode(stored) if has_base else self._began(stored)
            if has_base := has_base or (isinstance(record, Began) and record.base == base):
                for _ in logged.take(stored, record):
                    pass
        if has_base:
            return has_wanted
        if oldest is not None and oldest.time > logged.head.time:
            raise CorruptData(
                f"the Log no longer has the changes of {self.replica} that follow the snapshot in the Store. "
                "Was the Store restored alone?",
                hint="start a node that has its disk, which saves a new snapshot; or restore both to the "
                f"same time; or delete the topic {self.topic} to go on from the snapshot",
            )
        await self._begin(logged)
        return await self._catch_up(logged, wanted)

    def _began(self, stored: Stored) -> Began | None:
        """Return a record from before the snapshot if it begins a generation. Its key may be gone."""
        with suppress(CorruptData):
            if isinstance(record := self.codec.decode(stored), Began):
                return record
        return None

    async def _records(self) -> AsyncIterator[Stored]:
        offset, end = 0, (await self.log.bounds(self.topic, 0)).next
        while offset < end and (page := await self.log.read(self.topic, 0, offset, limit=_PAGE)).records:
            offset = page.next_offset
            for stored in page.records:
                yield stored
                await asyncio.sleep(0)

    async def _begin(self, logged: Logged) -> None:
        generation = 2 * (1 + int.from_bytes(self._entropy.secret(7)))
        await self._append(Began(logged.generation, generation, logged.head.position.id))

    async def delivered(self, dots: Mapping[int, int]) -> None:
        """Return when the Log has these changes of the tail. The caller limits the wait."""
        replica, generation = self.replica, self.replica.logged.generation
        while not replica.logged.seen.dominates(dots):
            if generation and replica.logged.generation != generation:
                raise Unavailable("the engine was restored meanwhile", outcome=Outcome.UNKNOWN)
            self._awaited.set()
            await replica.changed()
