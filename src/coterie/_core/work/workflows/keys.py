"""Under which keys the Store keeps the runs of workflows.

What a caller may watch lies below `<app>/run/`: each run's head, its answers to queries, the tip of its
outputs, and its mailbox. All else lies below `<app>/runs/`, so that an engine need not log its changes.
There, one index entry says where a run is:

    timer/<time>/<run>           it waits for that time
    ready/<queue>/<time>/<run>   it waits for a node; see `RunHead.ready_queue`
    ready/<queue>/<rank>/<key>/<time>/<run>   it waits for a slot; the lowest rank goes first
    own/<member>/<run>           a node is working on it
    parked/<run>                 it waits for a person
    <status>/<time>/<run>        it has ended; the latest one comes first

Further entries come and go with the head:

    by/<name>/<value>/<run>      it has this attribute
    slot/<queue>/<key>/<run>     it has a slot in a queue; `/<lender>` follows if it has borrowed that
    timer/<time>/timeout/<run>   it times out then
    tally/<batch>/<first>/<inputs>/<failed>   it is a chunk of a batch, and has ended
"""

from __future__ import annotations

import hashlib

from ...kernel.names import quoted
from ...kernel.timers import timer_key
from ...ports.store import ABSENT, Check, Commit, Put
from .queues import HIGHEST
from .records import ASIDE, LATEST, RunHead, Status, encode

__all__ = ["RunKeys", "path_in_index", "waits_since"]


def path_in_index(key: str) -> str:
    """Return the name of the run that an index entry is about."""
    return "/".join(key.rsplit("/", 2)[1:])


def waits_since(key: str) -> float:
    """Return the time in the index entry of a run that is due."""
    return float(key.rsplit("/", 3)[1])


class RunKeys:
    """The keys of the runs of an app."""

    def __init__(self, app: str) -> None:
        self.all: str = f"{app}/run"
        """What all of them begin with."""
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
        """Return the key of a head. It ends with a slash, so that it is not the beginning of another."""
        return f"{self.heads}{path}/"

    def answers(self, path: str) -> str:
        """Return the key of a run's answers to queries. A watch of the head covers it too."""
        return f"{self.heads}{path}/answers"

    def output_tip(self, path: str) -> str:
        """Return the key of the state of a run's outputs. A watch of the head covers it too."""
        return f"{self.heads}{path}/output"

    def output_pages(self, path: str) -> str:
        """Return what the keys of the pages of a run's outputs begin with."""
        return f"{self._rest}output/{path}/"

    def output_page(self, path: str, last: int) -> str:
        """Return the key of the page whose last item has this id."""
        return f"{self.output_pages(path)}{last:012}"

    def output_archive(self, path: str) -> str:
        """Return what the keys of the pieces of a large archive of outputs begin with."""
        return f"{self._rest}archive/{path}/"

    def journal(self, path: str, turn: int) -> str:
        """Return what the keys of the pages of a turn begin with."""
        return f"{self._rest}log/{path}{f'%{turn}' if turn else ''}/"

    def pieces(self, path: str) -> str:
        """Return what the keys of the large values of a run begin with."""
        return f"{self._rest}large/{path}/"

    def mail(self, path: str) -> str:
        """Return the key of the signals that a run has yet to take."""
        return f"{self.heads}~mail/{path}/"

    def receipt(self, head: RunHead, signal: str, id_: str) -> str:
        """Return the key of the receipt for a signal. A retry, or a later run with this id, has others."""
        which = hashlib.blake2b(f"{head.created}/{head.retries}/{signal}/{id_}".encode(), digest_size=16)
        return f"{self._rest}receipt/{head.path}/{which.hexdigest()}"

    def ready_queue(self, name: str) -> str:
        """Return what the index entries of the runs in a ready queue begin with."""
        return f"{self.ready}{name}/"

    def slots(self, queue: str) -> str:
        """Return what the keys of the taken slots of a queue begin with."""
        return f"{self._rest}slot/{queue}/"

    def slot(self, head: RunHead) -> str:
        """Return the key of the slot that a run has in its queue, once it has one."""
        return f"{self.slots(head.queue)}{quoted(head.key)}/{head.path}"

    def served(self, queue: str) -> str:
        """Return the key of the record that says whom a queue has served last."""
        return f"{self._rest}served/{queue}"

    def shutdown(self, member: str) -> str:
        """Return the key that says that a node was told to stop while it worked on runs."""
        return f"{self._rest}shutdown/{member}"

    def latest(self, path: str) -> str:
        """Return the key that holds the id of the latest run for a debounced id."""
        return f"{self._rest}latest/{path}"

    def ended(self, status: Status) -> str:
        """Return what the index entries of the runs that have ended like this begin with."""
        return f"{self._rest}{status}/"

    def attribute(self, name: str, value: str) -> str:
        """Return what the index entries of the runs with an attribute begin with."""
        return f"{self._rest}by/{name}/{quoted(value)}/"

    def tallies(self, batch: str) -> str:
        """Return what the index entries of the chunks of a batch begin with."""
        return f"{self._rest}tally/{batch}/"

    def read_tally(self, key: str) -> tuple[int, int]:
        """Return how many inputs the chunk of such an entry has, and how many of them have failed."""
        _, inputs, failed = key.rsplit("/", 2)
        return int(inputs), int(failed)

    def is_timeout(self, index: str) -> bool:
        """Return whether an index entry says when a run times out, and not where it is."""
        return index.startswith(self.timers) and index[len(self.timers) :].count("/") > 2

    def indexes(self, head: RunHead, path: str) -> list[str]:
        """Return all keys that the run `path` has beside its head. The first says where it is."""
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
        """Return the key that says where a run is."""
        return self.indexes(head, head.path)[0]

    def change(self, before: RunHead | None, version: int, after: RunHead, *, lease: int = 0) -> Commit:
        """Return the commit that replaces a head, if it still has this version, and all its indexes."""
        key = self.head(path := after.path)
        old, new = [] if before is None else self.indexes(before, path), self.indexes(after, path)
        puts, checks = [Put(key, encode(after), lease)], [Check(key, version)]
        if after.slot and after.slot not in old:
            checks.append(Check(after.slot, ABSENT))
        for index in new:
            if index in old:
                old.remove(index)
                if not (before and before.ended) and not lease:  # Otherwise it loses or gets a lease.
                    continue
            puts.append(Put(index, b"", lease))
        return Commit(tuple(puts), tuple(old), tuple(checks))
