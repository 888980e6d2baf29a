"""`Collector`: removes tombstones, and folds the counter totals of writers that have ended.

The first owner of a log collects, with ordinary writes. To learn which changes are causally stable, it asks
every replica for a barrier: its version vector before and after it finishes the updates in progress. Once
everything up to `after` has arrived, no change can follow that is concurrent with what all had seen `before`.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Collection, Container, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec

from ...errors import CoterieError, TooLarge, Unavailable
from ...kernel import Runtime
from ...ports.codec import ENCODER, record_decoder
from ..crdt import VersionVector, collect, leaves_garbage, may_have_garbage, meet
from .contacts import Contacts
from .history import Numbers
from .log import ReplicaLog
from .messenger import TIMEOUT_S
from .remote import LOAN_S
from .roster import ReplicaState
from .spec import MapSpec
from .storage import Storage
from .sync import Synchronizer

__all__ = ["COLLECT_S", "Collector"]

COLLECT_S = 10.0
MAX_KEYS = 20_000
"""How many changed keys of a log are remembered, and how many others a round scans."""
_SLICE = 200
_SAME_BOOT_S = 0.5
_FIRST_EDGE_WRITER = 2**62


class _Writers(msgspec.Struct, frozen=True, array_like=True):
    """The writers that a directory has used, and where it was at the time."""

    ended: list[int]
    active: list[int]
    lock: tuple[int, int]
    """The inode and the change time of its lock file. A copy of the files has others."""
    booted: float
    """When the machine booted. A clone of the disk runs on another machine."""


_read_writers = record_decoder(_Writers, "the former writers of a replica")


class Barrier(msgspec.Struct, frozen=True, array_like=True):
    """A replica's answer for one log."""

    before: Numbers
    after: Numbers
    used: list[int]
    """The writers that it has used. Those that are not `active` have ended."""
    active: list[int]
    roster: int
    edges: bool
    """Whether it serves the log to edge nodes."""


class _Backlog:
    """The keys of a log that may have garbage. If too many change, a scan finds them instead."""

    def __init__(self, log: ReplicaLog, maps: list[str]) -> None:
        self.log, self.maps = log, maps
        self.leading = False
        self.roster = 0
        self.keys: dict[str, None] = {}
        self.scan_due = False
        self._scan: Iterator[str] | None = None
        log.listeners.append(lambda keys: self.note(keys) if self.leading else None)

    def __bool__(self) -> bool:
        return bool(self.log.seen and (self.keys or self.scan_due or self._scan))

    def note(self, keys: Collection[str]) -> None:
        if len(self.keys) + len(keys) > MAX_KEYS:
            self.scan_due = True
        else:
            self.keys.update(dict.fromkeys(keys))

    def take(self) -> list[str]:
        if self.scan_due and self._scan is None:
            self.scan_due = False
            self._scan = (key for name in self.maps for key, _ in self.log.table.items(f"{name}/"))
        scanned = dict.fromkeys(itertools.islice(self._scan or (), MAX_KEYS))
        if len(scanned) < MAX_KEYS:
            self._scan = None
        keys, self.keys = self.keys, {}
        return list(keys | scanned)


class Collector:
    """`finish_loans` returns once the updates that callers have begun on this node have ended."""

    def __init__(
        self,
        runtime: Runtime,
        contacts: Contacts,
        storage: Storage,
        sync: Synchronizer,
        *,
        maps: Mapping[str, MapSpec[Any]],
        edge_maps: Container[str],
        finish_loans: Callable[[], Awaitable[None]],
    ) -> None:
        self._runtime, self._contacts, self._storage, self._sync = runtime, contacts, storage, sync
        self._roster, self._messenger = contacts.roster, contacts.messenger
        self._edge_maps, self._finish_loans = edge_maps, finish_loans
        by_log: dict[str, list[str]] = {}
        for name, each in maps.items():
            for log in each.logs if leaves_garbage(each.kind) else ():
                by_log.setdefault(log, []).append(name)
        self._backlogs = [_Backlog(sync.log(log), names) for log, names in by_log.items()]
        lock = (storage.directory / "lock").stat()
        self._lock = lock.st_ino, lock.st_ctime_ns
        self._writers = set(self._ended_writers())
        self._messenger.serve("barrier", list[str], self._barrier)

    def _booted(self) -> float:
        clock = self._runtime.ports.clock
        return clock.time() - clock.boottime()

    def _ended_writers(self) -> list[int]:
        """Return the writers of earlier starts whose totals are safe to fold."""
        if "writers" not in self._storage.meta:
            return []
        saved, roster = _read_writers(self._storage.meta["writers"]), self._roster
        if saved.lock == self._lock and abs(saved.booted - self._booted()) < _SAME_BOOT_S:
            return saved.ended + saved.active  # The kernel gave us their lock, so their process is gone.
        # This may be a copy, which looks like a reboot. The original may still be adding to its totals.
        # It may also be folding them, and only a peer that both must ask can prevent two folds.
        others = [each for each in roster.records.values() if each.state < ReplicaState.FORGOTTEN]
        former_self = not self._runtime.config.name  # A node without a name still lists its last start.
        if len(others) <= former_self:
            return []
        return saved.ended + (saved.active if self._storage.journal.sealed else [])

    async def run_round(self) -> None:
        """Collect what is stable by now. A log is skipped while one of its replicas does not answer."""
        roster, due = self._roster, []
        for backlog in self._backlogs:
            log = backlog.log
            backlog.leading = roster.owners(log.name)[:1] == (roster.me,)
            if backlog.roster != roster.digest:  # The lead may have moved, and more writers may have ended.
                backlog.roster, backlog.scan_due = roster.digest, backlog.leading
            if backlog:
                due.append(backlog)
        with suppress(Unavailable):  # The disk is full.
            await self._save_writers()
        answers = await self._ask([backlog.log.name for backlog in due]) if due else {}
        for backlog in due:
            if barriers := answers.get(backlog.log.name):
                await self._collect(backlog, barriers)

    async def _save_writers(self) -> None:
        logs = [backlog.log for backlog in self._backlogs]
        self._writers &= {writer for log in logs for writer in log.seen}
        active = {writer for log in logs for writer in (log.writer, log.lent_writer)}
        self._writers |= active
        if logs:
            saved = _Writers(
                sorted(self._writers - active), sorted(active), self._lock, round(self._booted(), 1)
            )
            await self._storage.put_meta("writers", ENCODER.encode(saved))

    async def _barrier(self, names: list[str]) -> list[Barrier]:
        logs = [self._sync.log(name) for name in names]
        before = [log.seen.copy() for log in logs]
        await self._finish_loans()
        await self._storage.save_roster(self._roster)  # Notices of quarantine must be durable first.
        await asyncio.gather(*(log.flush() for log in logs))
        return [
            Barrier(
                before=seen,
                after=log.seen.copy(),
                used=sorted(self._writers.intersection(log.seen)),
                active=[log.writer, log.lent_writer],
                roster=self._roster.digest,
                edges=log.name in self._edge_maps,
            )
            for log, seen in zip(logs, before, strict=True)
        ]

    async def _ask(self, logs: list[str]) -> dict[str, list[Barrier]]:
        """Return the barriers of the logs for which all replicas answer, and agree on who they are."""
        roster, answers = self._roster, {log: list[Barrier]() for log in logs}
        digest, failed = roster.digest, set[str]()

        async def ask(name: str) -> None:
            record, messenger = roster.records[name], self._messenger
            shared = [log for log in logs if record.declares(log)]
            barriers = []
            with suppress(CoterieError):
                if name == roster.me:
                    barriers = await self._barrier(shared)
                elif shared and not self._contacts.is_down(record):
                    barriers = await messenger.ask(
                        record, "barrier", shared, list[Barrier], TIMEOUT_S + LOAN_S
                    )
            for log, barrier in itertools.zip_longest(shared, barriers):
                if barrier is None or barrier.roster != digest or roster.quarantined(name, log):
                    failed.add(log)
                elif barrier.after or name in roster.owners(log):
                    answers[log].append(barrier)

        await asyncio.gather(*map(ask, [roster.me, *self._sync.peers]))
        return {log: barriers for log, barriers in answers.items() if log not in failed}

    async def _collect(self, backlog: _Backlog, barriers: list[Barrier]) -> None:
        log, epoch, roster = backlog.log, backlog.log.writer, self._roster
        try:
            async with asyncio.timeout(TIMEOUT_S):
                for barrier in barriers:
                    await log.wait_for(VersionVector(barrier.after))
        except TimeoutError:
            return
        stable = meet(barrier.before for barrier in barriers)
        # A node that has lost the lead only completes the folds that it has begun.
        ended = {writer for barrier in barriers for writer in barrier.used if backlog.leading}
        ended -= {writer for barrier in barriers for writer in barrier.active}

        # Nobody waits for edge nodes. They can make up for a counter's tombstone, but for nothing else.
        edges = max(log.seen, default=0) >= _FIRST_EDGE_WRITER or any(barrier.edges for barrier in barriers)
        change = partial(collect, stable=stable, ended=ended, only_resets=edges)

        forgotten = {name: roster.needing_notice(name) for name in backlog.maps}

        async def visit(key: str) -> None:
            if (name := key.partition("/")[0]) not in forgotten:
                return  # A causal map that this node does not declare.
            if forgotten[name] and change(log.latest(key), log.next_dot(log.writer))[0]:
                for record in roster.needing_notice(name):
                    roster.set_quarantine(record, name, on=True)
                forgotten[name] = []
            if roster.digest != barriers[0].roster:  # All replicas must hear of a notice or a new node first.
                backlog.note([key])
                return
            try:
                entries, dot = await log.write(key, change)
            except (Unavailable, TooLarge):
                backlog.note([key])
                return
            self._messenger.counters.collected += dot is not None
            if not all(stable.covers(entry[1:3]) for entry in entries):
                backlog.note([key])

        keys = iter(backlog.take())
        while log.writer == epoch and (part := list(itertools.islice(keys, _SLICE))):
            await asyncio.gather(*(visit(key) for key in part if may_have_garbage(log.get(key), ended)))
            await asyncio.sleep(0)
