"""The server side of the simulated engine: the memory engine, with optional anomalies of real engines."""

import asyncio
import enum
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple, cast

from coterie._core.engines.memory.engine import MemoryEngine
from coterie._core.engines.memory.watches import MemoryWatch
from coterie._core.kernel.settings.config import DEFAULT_LEASE_S
from coterie._core.ports.store import ABSENT, ChangeBatch, Check, Commit, Entry, Put
from coterie.errors import CoterieError

from ..host.process import Host, Process
from ..loop.scope import ProcessScope
from ..storms import Injected
from ..tape import Stream
from ..world import World
from .rows import LaggingRows

MAX_RENEWED_LEASE_S = DEFAULT_LEASE_S
"""A lease of up to this length is kept alive by heartbeats, so it does not age when the time jumps."""
_TICK_S = 0.1
"""How often expired leases are looked for, as in real engines."""
_LAG_S = 0.5
"""The replication lag behind stale reads and lost writes, and the maximum lag of `LaggingRows`."""


class Weakness(enum.StrEnum):
    """An anomaly of real engines; see the table of guarantees in the documentation."""

    STALE_READS = "stale-reads"
    """Reads are served by a replica that lags behind: PostgreSQL's standbys, for instance."""
    LOST_WRITES = "lost-writes"
    """The newest acknowledged writes are lost with the leader: Redis with Sentinel, for instance."""
    REPEATED_WRITES = "repeated-writes"
    """The client repeats a write whose answer was lost, so it is applied twice: clients of etcd."""


class _Unsynced(NamedTuple):
    """A key that a relaxed commit has changed at `time_s`: its entry before that, and its version after."""

    time_s: float
    key: str
    before: Entry | None
    version: int


class StandInServer:
    """The server of the simulated engine, which runs on its own host.

    Unless it is weak, it loses no durable write, even if its process or host dies. Its faults of the class
    `engine` are the loss of the leader with its latest relaxed commits, and lost answers to applied writes.
    """

    def __init__(
        self,
        world: World,
        name: str = "engine",
        *,
        weak: Iterable[Weakness | str] = (),
        timeout_s: float = 2.0,
    ) -> None:
        self.world = world
        self.name = name
        self.weak: frozenset[Weakness] = frozenset(Weakness(each) for each in weak)
        self.timeout_s = timeout_s
        """How long a client waits for an answer."""
        self.host: Host = world.add_host(name)
        self.memory: MemoryEngine = MemoryEngine(clock=self.host.clock.without_jumps())
        self.rows: LaggingRows = LaggingRows(world, name, _LAG_S)
        self.long_leases: dict[int, float] = {}
        """The simulated time at which each lease longer than `MAX_RENEWED_LEASE_S` expires, by lease id."""
        self.terms: int = 0
        """Counts the leaders. A write that began under an earlier leader gets no answer."""
        self.process: Process | None = None
        self._leaderless_until_s = 0.0
        self._losing: tuple[Stream, float] | None = None
        self._history = _History(self)
        self._unsynced: list[_Unsynced] = []
        world._engine_faults[name] = self._fault

    async def start(self) -> None:
        """Run the engine on its host."""
        await self.world.start(self.name, self._main)

    async def _main(self) -> None:
        self.process = cast("Process", self.world.loop.environment)
        self.terms += 1
        if self.terms == 1:
            self.memory.store.follow(self._history)
        while True:
            await asyncio.sleep(_TICK_S)
            self.memory.store.refresh()

    # What clients see of its state.

    @property
    def scope(self) -> ProcessScope | None:
        """The event loop scope of the engine's latest process, or None before the engine starts."""
        return None if self.process is None else self.process.scope

    @property
    def leaderless_s(self) -> float:
        """The seconds until the engine has a leader again, or 0 if it has one."""
        return max(0.0, self._leaderless_until_s - self.world.time)

    @property
    def repeats(self) -> bool:
        """Whether clients repeat a write by themselves when its answer is lost."""
        return Weakness.REPEATED_WRITES in self.weak

    def loses_answer(self) -> bool:
        """Randomly decide whether the response to a write is lost."""
        if self._losing is None:
            return False
        stream, probability = self._losing
        return stream.chance(probability)

    async def get(self, key: str) -> Entry | None:
        """Read a key. With `Weakness.STALE_READS`, the value comes from a lagging replica."""
        entry = await self.memory.store.get(key)
        if Weakness.STALE_READS in self.weak:
            return self._history.before(self.world.time - _LAG_S).get(key)
        return entry

    async def commit(self, commit: Commit) -> int:
        """Apply a commit. A relaxed one is on disk only after `_LAG_S`, or with the next durable one."""
        store = self.memory.store
        if not commit.relaxed:
            version = await store.commit(commit)
            if commit.puts or commit.deletes:
                self._unsynced.clear()
            return version
        before = {key: await store.get(key) for key in (*(put.key for put in commit.puts), *commit.deletes)}
        version = await store.commit(commit)
        for key, entry in before.items():
            after = ABSENT if key in commit.deletes else version
            self._unsynced.append(_Unsynced(self.world.time, key, entry, after))
        return version

    async def grant(self, ttl_s: float) -> int:
        """Grant a lease."""
        lease = await self.memory.store.grant(ttl_s)
        if ttl_s > MAX_RENEWED_LEASE_S:
            self.long_leases[lease] = self.world.time + ttl_s
        return lease

    async def end_long_leases(self) -> None:
        """Revoke the long leases that have expired during a time jump."""
        for lease in [lease for lease, end_s in self.long_leases.items() if end_s <= self.world.time]:
            del self.long_leases[lease]
            await self.memory.store.revoke(lease)

    # Faults.

    def _fault(self, stream: Stream) -> Injected:
        if stream.choose(("leader", "answers")) == "leader":
            outage_s = stream.spread(0.5, 8.0)
            self.lose_leader(outage_s)
            return Injected(f"{self.name} loses its leader, and has a new one after {outage_s:.2f} s")
        share = stream.uniform(0.1, 0.9)
        self._losing = (self.world.tape._stream(f"engine/{self.name}"), share)

        def undo() -> None:
            self._losing = None

        return Injected(f"{share:.0%} of the answers of {self.name} to writes get lost", undo)

    def lose_leader(self, outage_s: float) -> None:
        """Simulate a failover of `outage_s`, which undoes the latest relaxed commits.

        With `Weakness.LOST_WRITES`, it also undoes the latest durable ones.
        """
        self._leaderless_until_s = self.world.time + outage_s
        self.terms += 1
        since_s = self.world.time - _LAG_S
        lost = [each for each in self._unsynced if each.time_s > since_s]
        self._unsynced.clear()
        if lost:
            self.world.loop.create_task(self._undo(lost))
        if Weakness.LOST_WRITES in self.weak:
            self.world.loop.create_task(self._lose_writes(since_s))

    async def _undo(self, lost: list[_Unsynced]) -> None:
        """Restore the entries that relaxed commits have changed, unless a lease has ended meanwhile."""
        oldest = {each.key: each.before for each in reversed(lost)}
        for key, version in {each.key: each.version for each in lost}.items():
            before = oldest[key]
            puts = () if before is None else (Put(key, before.value, before.lease),)
            with suppress(CoterieError):
                await self.memory.store.commit(Commit(puts, () if puts else (key,), (Check(key, version),)))

    async def _lose_writes(self, since_s: float) -> None:
        """Restore the entries as of `since_s`, except those with a lease."""
        store = self.memory.store
        before = self._history.before(since_s)
        for key in self._history.changed_after(since_s):
            now = await store.get(key)
            then = before.get(key)
            if now is not None and now.lease:
                continue
            puts = () if then is None else (Put(key, then.value),)
            deletes = (key,) if then is None and now is not None else ()
            try:
                await store.commit(Commit(puts, deletes))
            except CoterieError:
                continue


class _History(MemoryWatch):
    """All commits with their times, from which the state of a lagging replica is built."""

    __slots__ = ("_applied", "_batches", "_server", "_state")

    def __init__(self, server: StandInServer) -> None:
        super().__init__(server.memory.store, "")
        self._server = server
        self._batches: list[tuple[float, ChangeBatch]] = []
        self._state: dict[str, Entry] = {}
        self._applied = 0

    def offer(self, batch: ChangeBatch) -> None:
        if self._server.weak:
            self._batches.append((self._server.world.time, batch))

    def before(self, time_s: float) -> dict[str, Entry]:
        """Return the entries as they were at `time_s`, which never goes back from call to call."""
        while self._applied < len(self._batches) and self._batches[self._applied][0] <= time_s:
            for change in self._batches[self._applied][1].changes:
                if change.value is None:
                    self._state.pop(change.key, None)
                else:
                    self._state[change.key] = Entry(change.key, change.value, change.version)
            self._applied += 1
        return self._state

    def changed_after(self, time_s: float) -> list[str]:
        """Return the keys that were written after `time_s`, each once."""
        found = [batch for at_s, batch in self._batches if at_s > time_s]
        return list(dict.fromkeys(change.key for batch in found for change in batch.changes))
