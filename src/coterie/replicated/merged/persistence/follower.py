"""`ReplicaFollower`: reads the Log into a replica, and appends the replica's undelivered changes.

Each read begins with the last record that the replica has. If that record is missing, the Log was trimmed or
restored, and the node reloads the engine's state. A restore starts a new *generation* of the Log. A restored
engine wins, as it does for strong maps: otherwise the steps that run again would count twice.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import NoReturn

from coterie._core.concurrency.background import cancel_and_wait, wait_at_most
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.log import Log, Record, Stored
from coterie.errors import CorruptData, CoterieError, NotFound, Outcome, Unavailable

from ..spec import prefix_of, topic_of
from ..state.changes import batch_of
from ..state.log_state import (
    Delivered,
    GenerationStarted,
    LogPosition,
    LogRecord,
    LogState,
    RecordCodec,
    Redone,
)
from ..state.replica import Replica
from .snapshots import Snapshots

_PAGE = 200
_VERIFY_S = 60.0
"""How often an idle node checks that the Log has not been restored from a backup."""
_STUCK_S = 1.0
"""A node counts as cut off from the engine after its deliveries have stalled for this long."""
_REDO_S = 5.0
"""The timeout for appending one record of redone changes after a restore. Writes wait meanwhile."""
_BATCH_DELAY_S = 0.025
"""How long to batch non-urgent changes between appends, since each record costs every node an fsync."""


class ReplicaFollower:
    """Keeps one replica in sync with the engine's Log, in both directions."""

    def __init__(self, runtime: Runtime, log: Log, replica: Replica) -> None:
        ports = runtime.ports
        app = runtime.app.name
        self.replica: Replica = replica
        self.codec: RecordCodec = RecordCodec(replica.name, runtime.app._payload_hook, ports.entropy)
        self.log: Log = log
        self.topic: str = topic_of(app, replica.name)
        self.snapshots: Snapshots = Snapshots(
            ports.store, prefix_of(app, replica.name), runtime.app._payload_hook, ports.entropy
        )
        self.problem: str = ""
        """The error of the last attempt to sync with the engine, or empty if the attempt succeeded."""
        self.read_at: float = float("-inf")
        """The loop time at which the last complete read of the Log began.

        The replica has all older records.
        """
        self._entropy = ports.entropy
        self._time = asyncio.get_running_loop().time
        self._reading = asyncio.Lock()
        self._reads_started = 0
        self._last_finished_read = 0
        """The sequence number of the last successful `read_to_end`, which lets callers share a read."""
        self._has_work = asyncio.Event()
        self._is_urgent = asyncio.Event()
        self._busy_since: float | None = None
        self._wants_end = False
        replica.on_write = self._wake
        self._wake()

    def _wake(self) -> None:
        """Wake `run` to deliver changes. Start the `waiting_s` timer here, since `run` may be stuck."""
        if self.replica.view.changes and self._busy_since is None:
            self._busy_since = self._time()
        self._has_work.set()

    @property
    def waiting_s(self) -> float:
        """How long undelivered changes have waited without any of them reaching the engine."""
        if self._busy_since is None or not self.replica.view.changes:
            return 0.0
        return self._time() - self._busy_since

    @property
    def is_cut_off(self) -> bool:
        """Whether the engine is failing, or local writes have waited too long to be sent."""
        return bool(self.problem) or self.waiting_s > _STUCK_S

    async def run(self) -> NoReturn:
        """Read the Log and append local changes to it, until cancelled or until the engine fails."""
        replica = self.replica
        until = 0
        try:
            while True:
                self._wake()
                self._has_work.clear()
                if self._wants_end or self.problem:
                    self._wants_end = False
                    await self.read_to_end()
                else:
                    await self.read(until)
                while batch := batch_of(replica.undelivered()):
                    await self._deliver(Delivered(replica.logged.generation, batch))
                self._busy_since = None
                self.problem = ""
                until = await self._wait()
        except CoterieError as error:
            self.problem = error.message
            raise

    async def _deliver(self, record: Delivered) -> None:
        self._is_urgent.clear()
        is_last_batch = len(record.changes) == len(self.replica.view.changes)
        await self.append(record)
        if record.changes[0].dot in self.replica.view.changes and not self.replica.gaps:
            raise CorruptData(f"a change of {self.replica} is missing from the Log")
        self._busy_since = self._time()
        self.problem = ""
        if is_last_batch:
            await wait_at_most(self._is_urgent, _BATCH_DELAY_S)

    async def _wait(self) -> int:
        """Wait for a new Log record or a local change. Return the offset to read up to, or 0 if unknown."""
        offset = self.replica.logged.head.position.offset + 1
        appended = asyncio.ensure_future(self.log.wait(self.topic, 0, offset))
        tasks = [appended, asyncio.ensure_future(self._has_work.wait())]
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

    def request_read(self) -> None:
        """Ask the background loop to read the Log to its end soon."""
        self._wants_end = True
        self._is_urgent.set()
        self._has_work.set()

    async def append(self, record: LogRecord) -> None:
        """Append a record to the Log, and wait until the replica has read it back.

        Replicas skip an outdated record, so the caller must check the replica to learn whether it took
        effect.
        """
        try:
            offset = await self._append(record)
        except NotFound:
            offset = -1
        await self.read(offset + 1)

    def _append(self, record: LogRecord) -> Awaitable[int]:
        return self.log.append(self.topic, 0, [Record(self.codec.encode(record))])

    async def read_to_end(self) -> None:
        """Wait until the replica has every record appended before this call.

        Concurrent calls share a read.
        """
        needed = self._reads_started + 1
        async with self._reading:
            if self._last_finished_read < needed:
                self._reads_started += 1
                began = self._time()
                try:
                    await self._read((await self.log.bounds(self.topic, 0)).next)
                except NotFound:
                    await self._reload()
                self._last_finished_read = self._reads_started
                self.read_at = began

    async def read(self, until: int) -> None:
        """Read the Log at least up to offset `until`.

        Reload the replica if the Log was trimmed or restored.
        """
        async with self._reading:
            try:
                await self._read(until)
            except NotFound:
                await self._reload()

    async def _read(self, until: int) -> None:
        while True:
            last = self.replica.logged.head.position
            new = await self._records_after(last, until)
            if new is None or not self.replica.take(last, new, self.codec):
                return await self._reload()
            if not new or new[-1].offset + 1 >= until:
                return None
            await asyncio.sleep(0)

    async def _records_after(self, last: LogPosition, until: int) -> Sequence[Stored] | None:
        """Return a page of the Log records after `last`, or None if the Log no longer has `last`."""
        read = partial(self.log.read, self.topic, 0)
        page = await read(last.offset, limit=_PAGE)
        first = page.records[:1]
        new = page.records[1:]
        if first and not new and page.next_offset < until:  # One record may fill a page.
            page = await read(last.offset + 1, limit=_PAGE)
            first = (await read(last.offset, limit=1)).records
            new = page.records
        if [*map(LogPosition.of, first)] != [last]:
            return None
        return new

    async def _reload(self) -> None:
        """Reload the replica from the engine's snapshot and Log.

        If the engine has lost records that this replica has read, it was restored, so start a new generation.
        """
        await self.log.create(self.topic, 1)
        mine = self.replica.logged
        ended = None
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
            ours = mine.head.generations[1:]
            theirs = logged.head.generations[1:]
            has_begun = ended not in {None, logged.generation}
            is_another_log = ours[:1] != theirs[:1]
            is_superseded = mine.generation in theirs[:-1]
            if is_same or has_begun or is_another_log or is_superseded:
                break
            await self._begin(logged)
            ended = logged.generation
        await self.replica.replace(logged, partial(self._deliver_redone, logged))

    async def _deliver_redone(self, logged: LogState, record: Redone) -> None:
        """Append changes that were redone after a restore, and read the Log up to them into `logged`."""
        try:
            async with asyncio.timeout(_REDO_S):
                offset = await self._append(record)
                while logged.head.position.offset < offset:
                    new = await self._records_after(logged.head.position, offset + 1)
                    if not new:
                        break
                    for stored in new:
                        for _ in logged.take(stored, self.codec.decode(stored)):
                            pass
        except TimeoutError:
            raise Unavailable("the restored engine did not accept this node's changes") from None
        has_moved = any(after != logged.last_of(writer) for writer, (after, _) in record.spans.items())
        if not has_moved or logged.generation != record.generation:
            raise Unavailable("the Log was restored or trimmed while this node reapplied its changes")

    async def _catch_up(self, logged: LogState, wanted: int) -> bool:
        """Apply the records that follow a snapshot. Return whether the Log has the record `wanted`."""
        base = logged.head.position.id
        has_base = False
        has_wanted = False
        oldest = None
        async for stored in self._records():
            id_ = LogPosition.of(stored).id
            if oldest is None:
                oldest = stored
            has_wanted |= id_ == wanted
            if id_ == base:  # Offsets change when the data moves to another engine.
                has_base = True
                logged.head.position = LogPosition.of(stored)
                continue
            if has_base:
                record = self.codec.decode(stored)
            else:
                record = self._generation_start(stored)
                has_base = record is not None and record.base == base
            if has_base:
                for _ in logged.take(stored, record):
                    pass
        if has_base:
            return has_wanted
        if oldest is not None and oldest.time > logged.head.time:
            raise CorruptData(
                f"the Log no longer has the changes of {self.replica} that follow the snapshot in the "
                "Store, perhaps because only the Store was restored",
                hint="start a node that has a replica, which saves a new snapshot; or restore both to the "
                f"same time; or delete the topic {self.topic} to continue from the snapshot",
            )
        await self._begin(logged)
        return await self._catch_up(logged, wanted)

    def _generation_start(self, stored: Stored) -> GenerationStarted | None:
        """Decode a Log record older than the snapshot if it starts a generation, or else return None.

        Decoding errors are ignored, because the encryption key of an old record may be gone.
        """
        with suppress(CorruptData):
            record = self.codec.decode(stored)
            if isinstance(record, GenerationStarted):
                return record
        return None

    async def _records(self) -> AsyncIterator[Stored]:
        offset = 0
        end = (await self.log.bounds(self.topic, 0)).next
        while offset < end and (page := await self.log.read(self.topic, 0, offset, limit=_PAGE)).records:
            offset = page.next_offset
            for stored in page.records:
                yield stored
                await asyncio.sleep(0)

    async def _begin(self, logged: LogState) -> None:
        generation = 2 * (1 + int.from_bytes(self._entropy.secret(7)))
        await self._append(GenerationStarted(logged.generation, generation, logged.head.position.id))

    async def delivered(self, dots: Mapping[int, int]) -> None:
        """Wait until the Log has the local changes up to the version vector `dots`. There is no timeout."""
        replica = self.replica
        generation = self.replica.logged.generation
        while not replica.logged.seen.dominates(dots):
            if generation and replica.logged.generation != generation:
                raise Unavailable(
                    "the engine was restored from a backup during this operation", outcome=Outcome.UNKNOWN
                )
            self._is_urgent.set()
            await replica.changed()
