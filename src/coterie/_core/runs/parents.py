"""Lets a parent wait for its children in the engine, without a node.

1. The parent marks the entries of its children in its journal.
2. It is suspended with a short timer, in case its node dies now.
3. It reads the children. If one has settled, it wakes itself. Otherwise it extends the timer.

A marked child that ends or is parked wakes its parent in the same commit. That commit checks the entry and
the parent's record, so no child settles unseen between those steps. A quick child is never marked, and pays
nothing.
"""

from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from ..effects import read_record
from ..errors import Conflict
from ..maps.batches import read_many
from ..ports.store import Check, Commit, Entry, Put
from ..ranges import DAY_S
from ..storage.commits import items_per_commit
from . import transitions
from .client import Runs
from .search import read_runs
from .state import Parent, RunRecord, StoredRun, encode
from .writer import RunWriter

UNCONFIRMED_S = 20.0
"""The short timer."""
_MAX_POLL_S = 600.0
"""How long a parent that has left a crowded node may take to notice a child that cannot wake it."""
_MIN_RECHECK_S = 3600.0
"""Other parents look at their children after this time, or their age, or a day."""
_MARK = b"\0awaited"
"""Replaces the id of the child as the result in its entry."""


class AwaitedChild(NamedTuple):
    """A child run that its parent is waiting for."""

    path: str
    key: str
    """The key of its entry in the parent's journal."""
    lender: str = ""
    """The run whose slot the parent may have to lend to the child."""
    keeps_slot: bool = False
    """Whether a slot of its own is the child's until it settles. A task gives it up for a backoff."""


class Waking(NamedTuple):
    """What the commit that settles a child must add, and the parent if that commit queues it."""

    commit: Commit = Commit()
    parent: RunRecord | None = None

    def announce(self, runs: Runs) -> None:
        """Notify the nodes, once the commit has succeeded."""
        if self.parent is not None:
            runs.hints.announce(self.parent)


# The parent's side.


async def may_leave(runs: Runs, children: Collection[AwaitedChild]) -> bool:
    """Return whether the children make progress without their parent."""
    return _need_no_loan(children, await read_runs(runs, [each.path for each in children if each.lender]))


def _need_no_loan(children: Collection[AwaitedChild], found: Mapping[str, RunRecord]) -> bool:
    """A slot is lent to one child at a time, so the others need nothing until that one has settled."""
    lent = {run.ownership.lender for run in found.values()}
    return all(
        child.lender in lent
        or (child.keeps_slot and child.path in found and found[child.path].ownership.has_slot)
        for child in children
        if child.lender
    )


async def mark_children(parent: RunWriter, children: Collection[AwaitedChild]) -> bool:
    """Ask the children to wake their parent. Return False if one has just ended."""
    unmarked: list[Entry] = []

    async def read(key: str) -> None:
        entry = await parent.get(key)
        if entry is not None and not _is_marked(entry):
            unmarked.append(entry)

    await read_many(parent.runs.store, [child.key for child in children], read)
    size = items_per_commit(parent.runs.store, each=2, reserve=1)
    for first in range(0, len(unmarked), size):
        part = unmarked[first : first + size]
        puts = tuple(Put(each.key, encode(replace(read_record(each.value), result=_MARK))) for each in part)
        if not await parent.commit(puts, *(Check(each.key, each.version) for each in part)):
            return False
    return True


async def next_look_at(parent: RunWriter, children: Collection[AwaitedChild]) -> float | None:
    """Return until when a parent that has just been suspended may wait, or None if a child has settled."""
    runs = parent.runs
    found = await parent.retry_outages(partial(read_runs, runs, [child.path for child in children]))
    if any(child.path not in found or found[child.path].is_settled for child in children):
        return None
    now = runs.clock.time()
    age_s = now - parent.run.progress.began
    if _need_no_loan(children, found):
        return now + min(max(_MIN_RECHECK_S, age_s), DAY_S)
    return now + min(max(UNCONFIRMED_S, age_s / 10), _MAX_POLL_S)


async def change_wait(parent: RunWriter, run: RunRecord) -> None:
    """Store the next record of a run that this node has just suspended, unless the run has been woken."""
    with suppress(Conflict):
        replacing = partial(parent.runs.replace, StoredRun(parent.run, parent.version), run)
        parent.adopt(run, await parent.retry_outages(replacing))


# The child's side.


def _is_marked(entry: Entry) -> bool:
    return read_record(entry.value).result == _MARK


async def waking_of(runs: Runs, parent: Parent, entry: Entry) -> Waking:
    """Return how a child that settles wakes its parent. `entry` is the child's, in the parent's journal."""
    unchanged = Check(entry.key, entry.version)
    stored = await runs.get(parent.path) if _is_marked(entry) else None
    if stored is None:
        return Waking(Commit(checks=(unchanged,)))
    if not stored.run.wait.children:
        return Waking(Commit(checks=(unchanged, Check(runs.keys.record(parent.path), stored.version))))
    woken = transitions.wake(stored.run, at=runs.clock.time())
    change = runs.storage.change(stored.run, stored.version, woken)
    return Waking(Commit(change.puts, change.deletes, (unchanged, *change.checks)), woken)
