"""The layout of runs in the Store.

Everything that a caller may watch is under `<app>/run/`: each run's record, its answers to queries, the state
of its outputs, and its mailbox. Everything else is under `<app>/runs/`, so that an engine need not log
changes to it. There, each run has one index entry for its current state:

    <status>/<time>/<run>                     scheduled, retrying or waiting until that time
    ready/<queue>/<time>/<run>                queued for a node; see `ReadyQueue`
    ready/<queue>/<rank>/<key>/<time>/<run>   queued for a slot; the lowest rank goes first
    own/<member>/<run>                        running on that node
    parked/<run>                              parked
    <status>/<time>/<run>                     ended; the most recent run sorts first

A run may have further index entries, which are written and deleted in the same commit as its record:

    timer/<time>/<run>                        the run is queued at that time
    timer/<time>/timeout/<run>                the run times out at that time
    by/<name>/<value>/<run>                   the run has this attribute
    slot/<queue>/<key>/<run>                  the run holds a slot; `/<lender>` follows if it is borrowed
    tally/<batch>/<first>/<inputs>/<failed>   the run is a chunk of a batch, and has ended
"""

from __future__ import annotations

import hashlib
from typing import NamedTuple

from ..cluster.timers import timer_key
from ..ports.store import ABSENT, Check, Commit, Put
from ..storage.names import quoted
from .queues import HIGHEST
from .ready_queues import Need, ReadyQueue
from .state import LATEST, ON_TIMER, RunRecord, Status, encode

__all__ = ["RunKeys", "Tally", "after_all_under", "first_segment", "path_in_index", "waits_since"]


class Tally(NamedTuple):
    """How many inputs a finished chunk had, and how many of them failed."""

    inputs: int
    failed: int


def path_in_index(key: str) -> str:
    """Return the path of the run that an index entry refers to."""
    return "/".join(key.rsplit("/", 2)[1:])


def waits_since(key: str) -> float:
    """Return the time in the index entry of a queued run, or of a timer."""
    return float(key.rsplit("/", 3)[1])


def first_segment(key: str, prefix: str) -> str:
    """Return the first segment of `key` after `prefix`."""
    return key[len(prefix) :].partition("/")[0]


def after_all_under(prefix: str, segment: str) -> str:
    """Return the start key of a scan that skips all keys under `<prefix><segment>/`."""
    return f"{prefix}{segment}0"  # "0" sorts right after "/".


class RunKeys:
    """Builds the Store keys for the runs of an app."""

    def __init__(self, app: str) -> None:
        self.all: str = f"{app}/run"
        """The common prefix of all of these keys."""
        self.records: str = f"{app}/run/"
        self._rest = f"{app}/runs/"
        self.owned: str = f"{self._rest}own/"
        self.timers: str = f"{self._rest}timer/"
        self.ready: str = f"{self._rest}ready/"
        self.parked: str = f"{self._rest}parked/"
        self.batches: str = f"{self._rest}batch/"
        self.unroutable: str = self.ready + ReadyQueue(Need.CODE).encode()
        self.default_backlog: tuple[str, ...] = (self.waiting_for_room(""), self.unroutable)
        """The prefixes of the index entries of queued runs that are in no named queue."""

    def record(self, path: str) -> str:
        """Return the key of a run's record. The final slash keeps it from being a prefix of another."""
        return f"{self.records}{path}/"

    def answers(self, path: str) -> str:
        """Return the key of a run's answers to queries. A watch of the record covers this key too."""
        return f"{self.records}{path}/answers"

    def output_state(self, path: str) -> str:
        """Return the key of a run's `OutputState`. A watch of the record covers this key too."""
        return f"{self.records}{path}/output"

    def output_pages(self, path: str) -> str:
        """Return the key prefix of the pages of a run's outputs."""
        return f"{self._rest}output/{path}/"

    def output_page(self, path: str, last: int) -> str:
        """Return the key of the output page whose last item has the id `last`."""
        return f"{self.output_pages(path)}{last:012}"

    def output_archive(self, path: str) -> str:
        """Return the key prefix of the blob parts of a large output archive."""
        return f"{self._rest}archive/{path}/"

    def journal(self, path: str, generation: int) -> str:
        """Return the key prefix of the journal pages for one generation of a run."""
        if generation:
            return f"{self._rest}log/{path}%{generation}/"
        return f"{self._rest}log/{path}/"

    def blob_parts(self, path: str) -> str:
        """Return the key prefix of the blob parts of a run's large values."""
        return f"{self._rest}large/{path}/"

    def mailbox(self, path: str) -> str:
        """Return the key of a run's mailbox, which holds the signals that it has not received yet."""
        return f"{self.records}~mail/{path}/"

    def receipt(self, run: RunRecord, signal: str, id_: str) -> str:
        """Return the key of a signal's receipt. A retry, or a later run with the same id, gets new keys."""
        identity = f"{run.request.created}/{run.progress.retries}/{signal}/{id_}"
        digest = hashlib.blake2b(identity.encode(), digest_size=16).hexdigest()
        return f"{self._rest}receipt/{run.path}/{digest}"

    def ready_queue(self, ready: ReadyQueue) -> str:
        """Return the key prefix of the index entries in a ready queue."""
        return f"{self.ready}{ready.encode()}/"

    def waiting_for_slot(self, queue: str) -> str:
        """Return the key prefix of the index entries of the runs that need a slot in `queue`."""
        return self.ready_queue(ReadyQueue(Need.SLOT, queue))

    def waiting_for_room(self, queue: str) -> str:
        """Return the key prefix of the index entries of the runs of `queue` that need room in any pool."""
        return self.ready + ReadyQueue(Need.ROOM, queue).encode()

    def owned_by(self, owner: str) -> str:
        """Return the key prefix of the index entries of the runs that a node owns."""
        return f"{self.owned}{owner}/"

    def queued_with(self, index: str) -> str:
        """Return the key prefix of the index entries with the same queue, priority and key as `index`."""
        return index.rsplit("/", 3)[0] + "/"

    def queued_after(self, index: str, since: float) -> str:
        """Return the start key of a scan of `queued_with` for the runs that were queued after `since`."""
        return f"{self.queued_with(index)}{since:017.6f}"

    def slots(self, queue: str) -> str:
        """Return the key prefix of the occupied slots of a queue."""
        return f"{self._rest}slot/{queue}/"

    def slot(self, run: RunRecord) -> str:
        """Return the key of the slot that a run holds in its queue."""
        key = f"{self.slots(run.routing.queue)}{quoted(run.routing.key)}/{run.path}"
        if run.ownership.lender:
            return f"{key}/{run.ownership.lender}"
        return key

    def queue_state(self, queue: str) -> str:
        """Return the key of the entry that holds a queue's round-robin and rate limit state."""
        return f"{self._rest}served/{queue}"

    def shutdown(self, member: str) -> str:
        """Return the key that marks a node as having been told to stop while it worked on runs."""
        return f"{self._rest}shutdown/{member}"

    def latest(self, path: str) -> str:
        """Return the key that holds the id of the latest run for a debounced id."""
        return f"{self._rest}latest/{path}"

    def with_status(self, status: Status) -> str:
        """Return the key prefix of the index entries of the runs that have `status`."""
        if status is Status.QUEUED:
            return self.ready
        if status is Status.RUNNING:
            return self.owned
        return f"{self._rest}{status}/"

    def attribute(self, name: str, value: str) -> str:
        """Return the key prefix of the index entries of the runs that have this attribute value."""
        return f"{self._rest}by/{name}/{quoted(value)}/"

    def tallies(self, batch: str) -> str:
        """Return the key prefix of the index entries of a batch's finished chunks."""
        return f"{self._rest}tally/{batch}/"

    def read_tally(self, key: str) -> Tally:
        """Parse the key of a chunk's tally."""
        _, inputs, failed = key.rsplit("/", 2)
        return Tally(int(inputs), int(failed))

    def timer(self, run: RunRecord) -> str:
        """Return the key of the timer that queues a scheduled, retrying or waiting run."""
        return timer_key(self.timers, run.wait.wake_at, run.path)

    def is_timeout(self, index: str) -> bool:
        """Return whether an index entry is the timer for a run's timeout."""
        return index.startswith(self.timers) and index[len(self.timers) :].count("/") > 2

    def index(self, run: RunRecord) -> str:
        """Return the key of the index entry for a run's current state."""
        return self._index(run, run.path)

    def _index(self, run: RunRecord, path: str) -> str:
        status = run.status
        if status is Status.RUNNING:
            return self.owned_by(run.ownership.owner) + path
        if status is Status.QUEUED:
            ready = ReadyQueue.of(run)
            prefix = self.ready_queue(ready)
            if ready.need is Need.SLOT:
                prefix += f"{HIGHEST - run.routing.priority:02}/{quoted(run.routing.key)}/"
            return f"{prefix}{run.wait.queued_at:017.6f}/{path}"
        if status is Status.PARKED:
            return self.parked + path
        if status in ON_TIMER:
            return timer_key(self.with_status(status), run.wait.wake_at, path)
        return f"{self.with_status(status)}{LATEST - run.outcome.ended:017.6f}/{path}"

    def indexes(self, run: RunRecord | None) -> list[str]:
        """Return the keys of all index entries of a run. The entry for its state comes first."""
        if run is None:
            return []
        return self._indexes(run, run.path)

    def _indexes(self, run: RunRecord, path: str) -> list[str]:
        indexes = [self._index(run, path)]
        if run.status in ON_TIMER:
            indexes.append(self.timer(run))
        if run.ownership.has_slot:
            indexes.append(self.slot(run))
        if run.times_out_at:
            indexes.append(timer_key(self.timers, min(run.times_out_at, LATEST - 1), f"timeout/{path}"))
        for name, value in run.request.attributes.items():
            indexes.append(self.attribute(name, value) + path)
        chunk = run.request.chunk
        if chunk is not None and run.has_ended:
            failed = chunk.inputs
            if run.status is Status.DONE:
                failed = run.outcome.failed_inputs
            indexes.append(f"{self.tallies(chunk.batch)}{chunk.first}/{chunk.inputs}/{failed}")
        return indexes

    def change(self, before: RunRecord | None, version: int, after: RunRecord, *, lease: int = 0) -> Commit:
        """Return the commit that replaces a record and its index entries, if it is still at `version`."""
        path = after.path
        key = self.record(path)
        puts = [Put(key, encode(after), lease)]
        checks = [Check(key, version)]
        stale = []
        if before is not None:
            stale = self._indexes(before, path)
        if after.ownership.has_slot and self.slot(after) not in stale:
            checks.append(Check(self.slot(after), ABSENT))
        for index in self._indexes(after, path):
            if index in stale:
                stale.remove(index)
                # An unchanged entry is rewritten only if it gains or loses a lease.
                had_lease = before is not None and before.has_ended
                if not had_lease and not lease:
                    continue
            puts.append(Put(index, b"", lease))
        return Commit(tuple(puts), tuple(stale), tuple(checks))
