"""Under which keys the Store keeps the runs of workflows.

Each run has a head. An index entry says where the run is:

    own/<member>/<run>   a node is working on it
    queue/<name>/<rank>/<key>/<time>/<run>   it waits for a place in a queue; the lowest rank goes first
    queue/~<pool>/<time>/<run>   it has no queue, and waits for a node with a free thread or worker
    due/<time>/<run>     it waits for that time
    due/-<time>/<run>    it has been ready since that time, and waits for a node
    parked/<run>         it waits for a person
    ended/<status>/<time>/<run>   it has ended; the latest one comes first

Further entries come and go with the head:

    by/<name>/<value>/<run>     it has this attribute
    place/<queue>/<key>/<run>   it has a place in a queue; `/<lender>` follows if it has borrowed that
    due/<time>/timeout/<run>    it times out then
    tally/<batch>/<first>/<inputs>/<failed>   it is a chunk of a batch, and has ended
"""

from __future__ import annotations

import hashlib

from ...kernel.names import quoted
from ...kernel.timers import timer_key
from ...ports.store import ABSENT, Check, Commit, Put
from .queues import HIGHEST
from .records import LATEST, Head, Status, encode

__all__ = ["Keys", "path_in_index", "waits_since"]


def path_in_index(key: str) -> str:
    """Return the name of the run that an index entry is about."""
    return "/".join(key.rsplit("/", 2)[1:])


def waits_since(key: str) -> float:
    """Return since when the run with this index entry has waited for a place, or for a node."""
    return abs(float(key.rsplit("/", 3)[1]))


class Keys:
    """The keys of the runs of an app."""

    def __init__(self, app: str) -> None:
        self.all: str = f"{app}/workflow/"
        self.runs: str = f"{self.all}run/"
        self.owned: str = f"{self.all}own/"
        self.due: str = f"{self.all}due/"
        self.parked: str = f"{self.all}parked/"
        self.queues: str = f"{self.all}queue/"
        self.batches: str = f"{self.all}batch/"
        self.ready: tuple[str, ...] = (f"{self.due}-", f"{self.queues}~")
        """The prefixes of the index entries of runs that wait only for a node."""
        self._ended = f"{self.all}ended/"
        self._attributes = f"{self.all}by/"

    def head(self, path: str) -> str:
        """Return the key of a head. It ends with a slash, so that it is not the beginning of another."""
        return f"{self.runs}{path}/"

    def answers(self, path: str) -> str:
        """Return the key of a run's answers to queries. A watch of the head covers it too."""
        return f"{self.runs}{path}/answers"

    def journal(self, path: str, turn: int) -> str:
        """Return what the keys of the journal of a turn begin with."""
        return f"{self.all}log/{path}{f'%{turn}' if turn else ''}/"

    def past(self, path: str) -> str:
        """Return the key of what a run has done, once it has ended."""
        return f"{self.all}past/{path}/"

    def pieces(self, path: str) -> str:
        """Return what the keys of the large values of a run begin with."""
        return f"{self.all}large/{path}/"

    def mail(self, path: str) -> str:
        """Return the key of the signals that a run has yet to take."""
        return f"{self.all}signal/{path}/"

    def receipt(self, head: Head, signal: str, id_: str) -> str:
        """Return the key of the receipt for a signal. A retry, or a later run with this id, has others."""
        which = hashlib.blake2b(f"{head.created}/{head.retries}/{signal}/{id_}".encode(), digest_size=16)
        return f"{self.all}receipt/{head.path}/{which.hexdigest()}"

    def queue(self, name: str) -> str:
        """Return what the index entries of the runs in a queue begin with."""
        return f"{self.queues}{name}/"

    def places(self, queue: str) -> str:
        """Return what the keys of the taken places of a queue begin with."""
        return f"{self.all}place/{queue}/"

    def place(self, head: Head) -> str:
        """Return the key of the place that a run has in its queue, once it has one."""
        return f"{self.places(head.queue)}{quoted(head.key)}/{head.path}"

    def served(self, queue: str) -> str:
        """Return the key of the record that says whom a queue has served last."""
        return f"{self.all}served/{queue}"

    def shutdown(self, member: str) -> str:
        """Return the key that says that a node was told to stop while it worked on runs."""
        return f"{self.all}shutdown/{member}"

    def latest(self, path: str) -> str:
        """Return the key that holds the id of the latest run for a debounced id."""
        return f"{self.all}latest/{path}"

    def ended(self, status: Status) -> str:
        """Return what the index entries of the runs that have ended like this begin with."""
        return f"{self._ended}{status}/"

    def attribute(self, name: str, value: str) -> str:
        """Return what the index entries of the runs with an attribute begin with."""
        return f"{self._attributes}{name}/{quoted(value)}/"

    def tallies(self, batch: str) -> str:
        """Return what the index entries of the chunks of a batch begin with."""
        return f"{self.all}tally/{batch}/"

    def read_tally(self, key: str) -> tuple[int, int]:
        """Return how many inputs the chunk of such an entry has, and how many of them have failed."""
        _, inputs, failed = key.rsplit("/", 2)
        return int(inputs), int(failed)

    def index(self, head: Head) -> str:
        """Return the key that says where a run is."""
        path = head.path
        if head.status is Status.RUNNING:
            return f"{self.owned}{head.owner}/{path}"
        if head.status is Status.PARKED:
            return f"{self.parked}{path}"
        if head.status is Status.DUE and head.queued:
            rank = f"{self.queue(head.queue)}{HIGHEST - head.priority:02}/"
            return f"{rank}{quoted(head.key)}/{head.due:017.6f}/{path}"
        if head.waits_for_pool:
            return f"{self.queue(head.pool)}{head.due:017.6f}/{path}"
        if head.status is Status.DUE:
            return timer_key(self.due, head.due, path, ready=head.ready)
        return f"{self.ended(head.status)}{LATEST - head.ended:017.6f}/{path}"

    def timeout(self, head: Head) -> str:
        """Return the key that says when a run times out. It lies among those of the runs that are due."""
        return timer_key(self.due, min(head.ends_at, LATEST - 1), f"timeout/{head.path}")

    def is_timeout(self, index: str) -> bool:
        """Return whether an index entry is one of `timeout`."""
        return index.startswith(self.due) and index[len(self.due) :].count("/") > 2

    def indexes(self, head: Head) -> list[str]:
        """Return all keys that a run has beside its head."""
        indexes = [self.index(head), head.place] if head.place else [self.index(head)]
        if head.can_time_out:
            indexes.append(self.timeout(head))
        for name, value in head.attributes.items():
            indexes.append(self.attribute(name, value) + head.path)
        if (chunk := head.chunk) is not None and head.has_ended:
            failed = chunk.failed if head.status is Status.DONE else chunk.inputs
            indexes.append(f"{self.tallies(chunk.batch)}{chunk.first}/{chunk.inputs}/{failed}")
        return indexes

    def change(self, before: Head | None, version: int, after: Head, *, lease: int = 0) -> Commit:
        """Return the commit that replaces a head, if it still has this version, and all its indexes."""
        key = self.head(after.path)
        old, new = [] if before is None else self.indexes(before), self.indexes(after)
        # The indexes of a run that had ended are written again, since they must lose its lease.
        kept = () if before is None or before.has_ended else old
        checks = [Check(key, version)]
        if after.place and after.place not in old:
            checks.append(Check(after.place, ABSENT))
        puts = (
            Put(key, encode(after), lease),
            *[Put(each, b"", lease) for each in new if each not in kept],
        )
        return Commit(puts, tuple(each for each in old if each not in new) if old else (), tuple(checks))
