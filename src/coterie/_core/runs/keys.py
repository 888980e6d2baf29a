"""The layout of runs in the Store.

Everything that a caller may watch is under `<app>/run/`: each run's head, its answers to queries, the state
of its outputs, and its mailbox. Everything else is under `<app>/runs/`, so that an engine need not log
changes to it. There, each run has one index entry for its current state:

    timer/<time>/<run>           waiting for that time
    ready/<queue>/<time>/<run>   waiting for a node; see `RunHead.ready_queue`
    ready/<queue>/<rank>/<key>/<time>/<run>   waiting for a slot; the lowest rank goes first
    own/<member>/<run>           being worked on by that node
    parked/<run>                 waiting for a person
    <status>/<time>/<run>        ended; the most recent run sorts first

A run may have further index entries, which are written and deleted in the same commit as its head:

    by/<name>/<value>/<run>      the run has this attribute
    slot/<queue>/<key>/<run>     the run holds a queue slot; `/<lender>` follows if it is borrowed
    timer/<time>/timeout/<run>   the run times out at that time
    tally/<batch>/<first>/<inputs>/<failed>   the run is a chunk of a batch, and has ended
"""

from __future__ import annotations

import hashlib

from ..cluster.timers import timer_key
from ..ports.store import ABSENT, Check, Commit, Put
from ..storage.names import quoted
from .queues import HIGHEST
from .state import ASIDE, LATEST, RunHead, Status, encode

__all__ = ["RunKeys", "path_in_index", "waits_since"]


def path_in_index(key: str) -> str:
    """Return the path of the run that an index entry refers to."""
    return "/".join(key.rsplit("/", 2)[1:])


def waits_since(key: str) -> float:
    """Return the time in the index entry of a run that is due."""
    return float(key.rsplit("/", 3)[1])


class RunKeys:
    """Builds the Store keys for the runs of an app."""

    def __init__(self, app: str) -> None:
        self.all: str = f"{app}/run"
        """The common prefix of all of these keys."""
        self.heads: str = f"{app}/run/"
        self._rest = f"{app}/runs/"
        self.owned: str = f"{self._rest}own/"
        self.timers: str = f"{self._rest}timer/"
        self.ready: str = f"{self._rest}ready/"
        self.parked: str = f"{self._rest}parked/"
        self.batches: str = f"{self._rest}batch/"
        self.default_backlog: tuple[str, ...] = (f"{self.ready}~", self.ready + ASIDE)
        """The prefixes of the index entries of ready runs that are in no named queue."""

    def head(self, path: str) -> str:
        """Return the key of a run's head. The trailing slash keeps it from being a prefix of another head."""
        return f"{self.heads}{path}/"

    def answers(self, path: str) -> str:
        """Return the key of a run's answers to queries. A watch of the head covers this key too."""
        return f"{self.heads}{path}/answers"

    def output_state(self, path: str) -> str:
        """Return the key of a run's `OutputState`. A watch of the head covers this key too."""
        return f"{self.heads}{path}/output"

    def output_pages(self, path: str) -> str:
        """Return the key prefix of the pages of a run's outputs."""
        return f"{self._rest}output/{path}/"

    def output_page(self, path: str, last: int) -> str:
        """Return the key of the output page whose last item has the id `last`."""
        return f"{self.output_pages(path)}{last:012}"

    def output_archive(self, path: str) -> str:
        """Return the key prefix of the pieces of a large output archive."""
        return f"{self._rest}archive/{path}/"

    def journal(self, path: str, turn: int) -> str:
        """Return the key prefix of the journal pages for one turn of a run."""
        return f"{self._rest}log/{path}{f'%{turn}' if turn else ''}/"

    def pieces(self, path: str) -> str:
        """Return the key prefix of the pieces of a run's large values."""
        return f"{self._rest}large/{path}/"

    def mail(self, path: str) -> str:
        """Return the key of a run's mailbox, which holds the signals that it has not received yet."""
        return f"{self.heads}~mail/{path}/"

    def receipt(self, head: RunHead, signal: str, id_: str) -> str:
        """Return the key of a signal's receipt. A retry, or a later run with the same id, gets new keys."""
        which = hashlib.blake2b(f"{head.created}/{head.retries}/{signal}/{id_}".encode(), digest_size=16)
        return f"{self._rest}receipt/{head.path}/{which.hexdigest()}"

    def ready_queue(self, name: str) -> str:
        """Return the key prefix of the index entries in a ready queue."""
        return f"{self.ready}{name}/"

    def ready_since(self, index: str, since: float) -> tuple[str, str]:
        """Return the prefix and the start key of a scan for the runs that became ready after `since`.

        The scan covers the runs with the same queue, priority and key as the index entry `index`.
        """
        prefix = index.rsplit("/", 3)[0] + "/"
        return prefix, f"{prefix}{since:017.6f}"

    def slots(self, queue: str) -> str:
        """Return the key prefix of the occupied slots of a queue."""
        return f"{self._rest}slot/{queue}/"

    def slot(self, head: RunHead) -> str:
        """Return the key of the slot that a run holds in its queue, or will hold."""
        return f"{self.slots(head.queue)}{quoted(head.key)}/{head.path}"

    def served(self, queue: str) -> str:
        """Return the key of a queue's record, which holds its round-robin and rate limit state."""
        return f"{self._rest}served/{queue}"

    def shutdown(self, member: str) -> str:
        """Return the key that marks a node as having been told to stop while it worked on runs."""
        return f"{self._rest}shutdown/{member}"

    def latest(self, path: str) -> str:
        """Return the key that holds the id of the latest run for a debounced id."""
        return f"{self._rest}latest/{path}"

    def ended(self, status: Status) -> str:
        """Return the key prefix of the index entries of the runs that ended with `status`."""
        return f"{self._rest}{status}/"

    def attribute(self, name: str, value: str) -> str:
        """Return the key prefix of the index entries of the runs that have this attribute value."""
        return f"{self._rest}by/{name}/{quoted(value)}/"

    def tallies(self, batch: str) -> str:
        """Return the key prefix of the index entries of a batch's finished chunks."""
        return f"{self._rest}tally/{batch}/"

    def read_tally(self, key: str) -> tuple[int, int]:
        """Parse a tally key into the chunk's number of inputs and its number of failed inputs."""
        _, inputs, failed = key.rsplit("/", 2)
        return int(inputs), int(failed)

    def is_timeout(self, index: str) -> bool:
        """Return whether an index entry is a run's timeout rather than the entry for its state."""
        return index.startswith(self.timers) and index[len(self.timers) :].count("/") > 2

    def indexes(self, head: RunHead, path: str) -> list[str]:
        """Return the keys of all index entries of the run `path`. The entry for its state comes first."""
        status = head.status
        if status is Status.RUNNING:
            indexes = [f"{self.owned}{head.owner}/{path}"]
        elif status is Status.PARKED:
            indexes = [self.parked + path]
        elif status is not Status.DUE:
            indexes = [f"{self.ended(status)}{LATEST - head.ended:017.6f}/{path}"]
        elif head.ready:
            queue = head.ready_queue
            turn = f"{HIGHEST - head.priority:02}/{quoted(head.key)}/" if queue == head.queue else ""
            indexes = [f"{self.ready}{queue}/{turn}{head.due:017.6f}/{path}"]
        else:
            indexes = [timer_key(self.timers, head.due, path)]
        if head.slot:
            indexes.append(head.slot)
        if (head.deadline or head.expires) and head.can_time_out:
            indexes.append(timer_key(self.timers, min(head.ends_at, LATEST - 1), f"timeout/{path}"))
        for name, value in head.attributes.items():
            indexes.append(self.attribute(name, value) + path)
        if (chunk := head.chunk) is not None and head.has_ended:
            failed = chunk.failed if status is Status.DONE else chunk.inputs
            indexes.append(f"{self.tallies(chunk.batch)}{chunk.first}/{chunk.inputs}/{failed}")
        return indexes

    def index(self, head: RunHead) -> str:
        """Return the key of the index entry for a run's current state."""
        return self.indexes(head, head.path)[0]

    def change(self, before: RunHead | None, version: int, after: RunHead, *, lease: int = 0) -> Commit:
        """Return the commit that replaces a head and its index entries, if the head is still at `version`."""
        key = self.head(path := after.path)
        old, new = [] if before is None else self.indexes(before, path), self.indexes(after, path)
        puts, checks = [Put(key, encode(after), lease)], [Check(key, version)]
        if after.slot and after.slot not in old:
            checks.append(Check(after.slot, ABSENT))
        for index in new:
            if index in old:
                old.remove(index)
                # An unchanged entry is rewritten only if it gains or loses a lease.
                if not (before and before.ended) and not lease:
                    continue
            puts.append(Put(index, b"", lease))
        return Commit(tuple(puts), tuple(old), tuple(checks))
