"""The safeguards of strong maps: of transactions, indexes, expiry, counters, caches and two-phase commit."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence, Set
from importlib import import_module
from typing import Any

import pytest
from msgspec.structs import replace

from coterie.engines.memory.store import MemoryStore
from coterie.errors import Unavailable
from coterie.kernel import clock
from coterie.kernel.clock import ClusterClock
from coterie.kernel.executions import PLAIN
from coterie.ports.store import ABSENT, Check, Commit, Entry, Put
from coterie.state.strong import caches, contenders, counters, index_records
from coterie.state.strong.draft import Draft
from coterie.state.strong.expiry import Expiry
from coterie.state.strong.groups import MemberDraft, TransactionGroup
from coterie.state.strong.index_binding import IndexBinding
from coterie.state.strong.layout import UNIQUE, Layout
from coterie.state.strong.terms import target
from coterie.state.strong.tickets import Tickets
from coterie.state.strong.two_phase import Coordinator, Decision

from .switches import safeguard


def _change_commits(patch: pytest.MonkeyPatch, change: Callable[[Commit], Commit]) -> None:
    """Let every memory engine apply `change(commit)` instead of the commit."""
    commit = MemoryStore.commit
    patch.setattr(MemoryStore, "commit", lambda store, sent: commit(store, change(sent)))


def _ignore_checks(patch: pytest.MonkeyPatch, of: str) -> None:
    """Let every memory engine ignore the checks of keys that contain `of`."""
    _change_commits(
        patch, lambda sent: replace(sent, checks=tuple(c for c in sent.checks if of not in c.key))
    )


async def _always(_: object) -> bool:
    return True


def _lose_puts(patch: pytest.MonkeyPatch, lost: Callable[[Put], bool]) -> None:
    _change_commits(patch, lambda sent: replace(sent, puts=tuple(put for put in sent.puts if not lost(put))))


@safeguard("checks of entries")
def ignore_versions(patch: pytest.MonkeyPatch) -> None:
    """A commit succeeds although an entry that it has read has changed."""
    _ignore_checks(patch, "/map/")


@safeguard("errors of torn reads are not raised")
def trust_every_error(patch: pytest.MonkeyPatch) -> None:
    """A transaction fails because it has read a mix of two states."""
    patch.setattr(Draft, "saw_one_state", _always)


# Hot keys


@safeguard("readers wait for their round")
def answer_at_once(patch: pytest.MonkeyPatch) -> None:
    """A transaction that only reads, or raises, ends before what it has read is committed."""
    patch.setattr(contenders._Attempt, "saw_one_state", _always)


@safeguard("members check what they have read")
def share_stale_reads(patch: pytest.MonkeyPatch) -> None:
    """A transaction joins a round that has changed what it had read before its turn."""
    add = TransactionGroup.add

    def unchecked(group: TransactionGroup, draft: MemberDraft) -> bool:
        draft.reads |= {key: group.entries[key] for key in draft.reads.keys() & group.entries.keys()}
        return add(group, draft)

    patch.setattr(TransactionGroup, "add", unchecked)


@safeguard("rounds check their reads")
def commit_blindly(patch: pytest.MonkeyPatch) -> None:
    """A shared commit succeeds although another process has changed what its members have read."""
    commit = TransactionGroup.commit

    async def blindly(group: TransactionGroup, step: Any) -> int:
        group.draft.reads.clear()
        return await commit(group, step)

    patch.setattr(TransactionGroup, "commit", blindly)


@safeguard("tickets for hot keys")
def never_give_way(patch: pytest.MonkeyPatch) -> None:
    """A process that wins every race goes on doing so."""
    patch.setattr(Tickets, "look", _always)


# Indexes


@safeguard("guards of unique terms")
def ignore_guards(patch: pytest.MonkeyPatch) -> None:
    """Two writers that want the same unique term do not conflict."""
    _ignore_checks(patch, "/unique/")


@safeguard("guards for writers without the index")
def answer_without_checks(patch: pytest.MonkeyPatch) -> None:
    """A node tells a program without the unique index what to write, but not what to check."""
    amendment = IndexBinding.amendment

    async def unchecked(index: IndexBinding, writes: Commit) -> Commit | str:
        answer = await amendment(index, writes)
        return replace(answer, checks=()) if isinstance(answer, Commit) else answer

    patch.setattr(IndexBinding, "amendment", unchecked)


@safeguard("markers of pending entries")
def lose_markers(patch: pytest.MonkeyPatch) -> None:
    """A program without an index does not say which entries it has written, not even after a delay."""
    _lose_puts(patch, lambda put: "/pending/" in put.key)


@safeguard("combined markers")
def lose_combined_markers(patch: pytest.MonkeyPatch) -> None:
    """A commit that has no room for a marker of each entry gets none."""
    _lose_puts(patch, lambda put: "/pending/" in put.key and b"\0" in put.value)


@safeguard("checks of markers")
def clear_new_markers(patch: pytest.MonkeyPatch) -> None:
    """A lookup removes the marker of an entry that was written again meanwhile."""
    _ignore_checks(patch, "/pending/")


@safeguard("fingerprints of indexes")
def share_records(patch: pytest.MonkeyPatch) -> None:
    """A function whose code has changed is checked only on the first entries."""
    patch.setattr(index_records, "fingerprint", lambda *_: "same")


@safeguard("unique indexes are in the layout")
def forget_uniqueness(patch: pytest.MonkeyPatch) -> None:
    """An index is unique only while a node says so."""
    announce = Layout.announce

    async def plain(layout: Layout, name: str, tags: Set[str]) -> None:
        await announce(layout, name, {tag.removesuffix(UNIQUE) for tag in tags})

    patch.setattr(Layout, "announce", plain)


@safeguard("markers of stale records")
def lose_stale_markers(patch: pytest.MonkeyPatch) -> None:
    """Whoever leaves index records behind does not say so."""
    _lose_puts(patch, lambda put: "/stale/" in put.key)


@safeguard("unique terms wait for the backfill")
def claim_at_once(patch: pytest.MonkeyPatch) -> None:
    """A write takes a unique term that an entry has which is not indexed yet."""
    update = IndexBinding.update

    async def hasty(index: IndexBinding, *arguments: Any) -> None:
        index._ready = True
        await update(index, *arguments)

    patch.setattr(IndexBinding, "update", hasty)


# Expiry


@safeguard("timers are compared with deadlines")
def obey_every_timer(patch: pytest.MonkeyPatch) -> None:
    """The timer of an earlier value deletes the entry."""

    async def fire(sweeper: Expiry, _now_ms: float, timers: Sequence[Entry]) -> None:
        entries = [await sweeper._store.get(sweeper._entries + target(timer)) for timer in timers]
        await sweeper._delete([entry for entry in entries if entry], timers)

    patch.setattr(Expiry, "_fire", fire)


@safeguard("median of the clocks")
def ask_nobody_the_time(patch: pytest.MonkeyPatch) -> None:
    """Each process expires entries by its own clock."""
    patch.setattr(clock, "_VOTERS", 0)


@safeguard("fewer clocks cannot move the time")
def follow_the_last_clock(patch: pytest.MonkeyPatch) -> None:
    """The one node that is left sets the time, however far its clock is from what all had agreed on."""
    patch.setattr(clock, "_MAX_STEP_S", math.inf)


@safeguard("expiry needs an agreed time")
def agree_alone(patch: pytest.MonkeyPatch) -> None:
    """A process that reaches no node deletes entries by its own clock."""
    now = ClusterClock.now

    async def agreed(self: ClusterClock) -> float:
        time, self.agreed = await now(self), True
        return time

    patch.setattr(ClusterClock, "now", agreed)


@safeguard("rekey keeps deadlines")
def drop_deadlines(patch: pytest.MonkeyPatch) -> None:
    """An entry that is encrypted again never expires."""
    patch.setattr(import_module("coterie.security.rekey"), "with_deadline", lambda value, _: value)


# Counters and caches


@safeguard("additions are steps")
def add_again(patch: pytest.MonkeyPatch) -> None:
    """An execution that runs again adds to a counter again."""
    patch.setattr(counters, "begin_step", lambda *_, **_options: PLAIN)


@safeguard("bound of caches")
def cache_forever(patch: pytest.MonkeyPatch) -> None:
    """A cache answers until its watch tells it of a change."""
    slot = caches._Slot
    patch.setattr(caches, "_Slot", lambda _valid_until: slot(math.inf))


# Two-phase commit


def _change_decisions(patch: pytest.MonkeyPatch, change: Callable[[Decision], Decision | None]) -> None:
    as_commit = Draft.as_commit
    patch.setattr(
        Draft, "as_commit", lambda draft, decision=None: as_commit(draft, decision and change(decision))
    )


@safeguard("decision of a two-phase commit")
def forget_the_decision(patch: pytest.MonkeyPatch) -> None:
    """The Store commits, and does not say so in the record."""
    _change_decisions(patch, lambda _: None)


@safeguard("fence of a two-phase commit")
def decide_too_late(patch: pytest.MonkeyPatch) -> None:
    """The commit does not demand that the record is unchanged."""
    _change_decisions(patch, lambda decision: replace(decision, check=Check("nothing", ABSENT)))


@safeguard("recovery of two-phase commits")
def leave_in_doubt(patch: pytest.MonkeyPatch) -> None:
    """Nobody looks for transactions that a dead node has left."""
    patch.setattr(Coordinator, "run", lambda _: None)


@safeguard("record outlasts the databases")
def forget_too_soon(patch: pytest.MonkeyPatch) -> None:
    """The record is deleted though a database may still prepare."""
    from coterie.engines.postgres.participant import PostgresParticipant  # Needs an extra.

    end = PostgresParticipant.end

    async def hasty(self: PostgresParticipant, name: str, number: str, *, commit: bool) -> bool | None:
        try:
            return await end(self, name, number, commit=commit)
        except Unavailable:
            return commit

    patch.setattr(PostgresParticipant, "end", hasty)


@safeguard("settling of a hosted commit")
def presume_a_rollback(patch: pytest.MonkeyPatch) -> None:
    """A commit in the engine's own database that gets no answer counts as not applied."""
    from coterie.engines.postgres.hosting import Hosting  # Needs an extra.

    async def never(_hosting: Hosting, _statement: str, _key: tuple[str, int]) -> None: ...

    patch.setattr(Hosting, "_revision", never)
