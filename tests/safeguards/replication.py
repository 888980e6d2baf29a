"""The safeguards of eventual and causal maps: disks, the Log, the keeper, gossip and sessions."""

from __future__ import annotations

import os
import zlib
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import pytest

from coterie.kernel.sessions.calls import SessionChannel, unwrap
from coterie.kernel.sessions.session import Session
from coterie.state.crdt import Delta, Entries
from coterie.state.merged import block, causal, changes, journal, replica, schema
from coterie.state.merged.access import Access
from coterie.state.merged.causal import CausalAccess
from coterie.state.merged.follower import Follower
from coterie.state.merged.frontier import Frontier
from coterie.state.merged.gossip import Gossip
from coterie.state.merged.keeper import Keeper
from coterie.state.merged.local import LocalReplica
from coterie.state.merged.logged import Logged
from coterie.state.merged.replica import Replica
from coterie.state.merged.skew import CheckedClock
from coterie.state.merged.storage import Storage

from .switches import safeguard
from .wrapping import Altered, around, await_nothing, nothing


@safeguard("replicas sync their disk")
def never_sync(patch: pytest.MonkeyPatch) -> None:
    """A write is acknowledged while it is only in the page cache."""
    patch.setattr(journal, "os", Altered(os, fsync=nothing))


@safeguard("replicas check their files")
def never_check_files(patch: pytest.MonkeyPatch) -> None:
    """A damaged frame is read as if it were sound."""
    patch.setattr(journal, "crc32", lambda _data: 1)


@safeguard("replicas roll failed writes back")
def never_roll_back(patch: pytest.MonkeyPatch) -> None:
    """Later writes build on one that the disk has refused."""

    @around(patch, journal.Journal, "__init__")
    def _(init: Any, files: journal.Journal, directory: Path, _roll_back: Any) -> None:
        init(files, directory, nothing)


@safeguard("a new writer at each start")
def keep_one_writer(patch: pytest.MonkeyPatch) -> None:
    """A restored disk uses dots again."""
    patch.setattr(Storage, "new_writer", lambda storage: zlib.crc32(storage.directory.name.encode()))


@safeguard("writes use the median clock")
def stamp_with_the_own_clock(patch: pytest.MonkeyPatch) -> None:
    """A clock that is ahead wins against all concurrent writes."""
    patch.setattr(CheckedClock, "now", lambda clock: clock._clock.time())


@safeguard("callers use a replica's clock")
def trust_the_clock_of_a_caller(patch: pytest.MonkeyPatch) -> None:
    """A caller with a wrong clock never finds out."""
    patch.setattr(CheckedClock, "follow", nothing)


@safeguard("types include the fields of peers")
def forget_foreign_fields(patch: pytest.MonkeyPatch) -> None:
    """A node starts with a type that contradicts a field which it has stored for its peers."""
    patch.setattr(schema, "with_fields_of", lambda shape, _other: shape)


@safeguard("replies carry the session")
def lose_the_session_of_replies(patch: pytest.MonkeyPatch) -> None:
    """A caller does not depend on what the method has read and written for it."""
    patch.setattr(SessionChannel, "_receive", lambda _channel, wrapped: unwrap(wrapped)[1])


@safeguard("events carry the session")
def store_no_session(patch: pytest.MonkeyPatch) -> None:
    """An event does not depend on what its publisher has seen."""
    patch.setattr(Session, "save", lambda _session: "")


@safeguard("handlers continue the session")
def load_no_session(patch: pytest.MonkeyPatch) -> None:
    """A handler does not wait for what its event depends on."""
    patch.setattr(Session, "load", nothing)


def _skip_on_nodes(patch: pytest.MonkeyPatch, owner: type, name: str, *, in_reads: bool) -> None:
    """Leave out a method while a node reads a causal map, or else while it writes one."""
    skips = ContextVar("skips", default=False)

    @around(patch, CausalAccess, "_run")
    async def _(run: Any, access: CausalAccess, *work: Any, reads: bool) -> Any:
        token = skips.set(reads == in_reads and access._frontier is not None)
        try:
            return await run(access, *work, reads=reads)
        finally:
            skips.reset(token)

    around(patch, owner, name)(lambda method, *args, **named: None if skips.get() else method(*args, **named))


@safeguard("sessions remember reads")
def forget_reads(patch: pytest.MonkeyPatch) -> None:
    """After a read on a node, the session may go back in time."""
    _skip_on_nodes(patch, Session, "advance", in_reads=True)


@safeguard("a stale read keeps the session")
def reset_the_session_after_a_stale_read(patch: pytest.MonkeyPatch) -> None:
    """After a stale read, the session no longer depends on what it had seen."""

    @around(patch, CausalAccess, "_give_up")
    def _(give_up: Any, access: CausalAccess, error: Exception, *, stale: bool) -> None:
        give_up(access, error, stale=stale)
        causal._session().dependencies.clear()


@safeguard("sessions wait")
def never_wait(patch: pytest.MonkeyPatch) -> None:
    """A replica that is behind a session serves it at once."""
    patch.setattr(Frontier, "has", lambda _frontier, _needed: True)


@safeguard("writes of sessions wait")
def write_when_behind(patch: pytest.MonkeyPatch) -> None:
    """A write goes ahead on a node that has not caught up in time."""
    _skip_on_nodes(patch, CausalAccess, "_give_up", in_reads=False)


@safeguard("sessions of callers wait")
def serve_callers_when_behind(patch: pytest.MonkeyPatch) -> None:
    """A replica that is behind refuses no other process."""

    @around(patch, causal, "_answer")
    def _(answer: Any, frontier: Frontier, messenger: Any, request: Any) -> Any:
        needed, _required, question, body = request
        return answer(frontier, messenger, (needed, False, question, body))


@safeguard("a change removes what it replaces")
def keep_what_was_replaced(patch: pytest.MonkeyPatch) -> None:
    """An entry survives although the author of a change has seen and removed it."""

    @around(patch, changes, "apply_update")
    def _(apply: Any, delta: Delta, added: Any, entries: Entries) -> Any:
        return Entries.of({*entries, *apply(delta, added, entries)})


@safeguard("a change keeps concurrent entries")
def drop_concurrent_entries(patch: pytest.MonkeyPatch) -> None:
    """A change also removes the entries that its author has never seen."""
    around(patch, changes, "apply_update")(
        lambda apply, delta, added, _entries: apply(delta, added, Entries())
    )


@safeguard("a late update leaves a tombstone")
def count_collected_totals_again(patch: pytest.MonkeyPatch) -> None:
    """A total that was reset counts again, if its writer continues it after the tombstone has gone."""
    patch.setattr(changes, "apply_update", lambda delta, _added, entries: Entries.apply(entries, delta))


@safeguard("tombstones stay for the horizon")
def collect_at_once(patch: pytest.MonkeyPatch) -> None:
    """All that has arrived counts as stable."""
    patch.setattr(Logged, "stable", property(lambda logged: logged.seen.copy()))
    around(patch, Keeper, "_collect")(lambda collect, keeper: collect(Altered(keeper, _collected_at=-1)))


@safeguard("a keeper's turn names the one before")
def take_every_turn(patch: pytest.MonkeyPatch) -> None:
    """The turn of a keeper that has lost the race counts too."""

    @around(patch, Logged, "_has_won")
    def _(has_won: Any, logged: Logged, turn: Any) -> Any:
        return has_won(logged, Altered(turn, after=logged.head.turn))


@safeguard("an intent is relayed once")
def forget_what_was_relayed(patch: pytest.MonkeyPatch) -> None:
    """A keeper takes the intents of the last turn for new ones, now and then."""

    @around(patch, Keeper, "relay")
    def _(relay: Any, keeper: Keeper) -> Any:
        head = keeper.follower.replica.logged.head
        head.relayed = head.relayed if head.relays % 5 else ()
        return relay(keeper)


@safeguard("an intent waits for its causes")
def overtake_the_tail(patch: pytest.MonkeyPatch) -> None:
    """A step commits a removal before the Log has what it removes. A durable write returns as early."""
    patch.setattr(Follower, "delivered", await_nothing)


@safeguard("a durable update reads first")
def update_what_is_here(patch: pytest.MonkeyPatch) -> None:
    """Fresh reads and durable writes go by what the node happens to have."""

    @around(patch, LocalReplica, "read")
    def _(read: Any, local: LocalReplica, log: str, key: str, **_options: Any) -> Any:
        return read(local, log, key, fresh=False)


@safeguard("a node notices a restore")
def begin_no_generation(patch: pytest.MonkeyPatch) -> None:
    """Nodes go on with the tails and dots of a history that the engine has lost."""

    @around(patch, Follower, "_begin")
    async def _(begin: Any, follower: Follower, logged: Logged) -> None:
        if not logged.generation:
            await begin(follower, logged)


@safeguard("undelivered changes outlive a restore")
def drop_the_tail(patch: pytest.MonkeyPatch) -> None:
    """A node forgets the changes that it had yet to deliver."""
    patch.setattr(replica, "redo", lambda *_: ())


@safeguard("a change is made again only once")
def forget_what_was_made_again(patch: pytest.MonkeyPatch) -> None:
    """Each copy of a disk makes its undelivered changes again after a restore."""

    @around(patch, Replica, "replace")
    def _(replace: Any, copy: Replica, logged: Logged, deliver: Any) -> Any:
        logged.head.redone = {}
        return replace(copy, logged, deliver)


@safeguard("nodes gossip without the engine")
def never_gossip(patch: pytest.MonkeyPatch) -> None:
    """Nodes that have lost the engine stay apart."""
    patch.setattr(Gossip, "trade", await_nothing)


@safeguard("changes travel in causal order")
def deliver_writer_by_writer(patch: pytest.MonkeyPatch) -> None:
    """A node passes on only its own changes, so an effect may come before its cause."""

    @around(patch, Replica, "undelivered")
    def _(undelivered: Any, copy: Replica) -> Any:
        return [each for each in undelivered(copy) if each.dot in copy.own]


@safeguard("totals of ended writers are folded")
def never_fold(patch: pytest.MonkeyPatch) -> None:
    """A counter grows with each start of a node."""
    patch.setattr(Keeper, "_collect", await_nothing)


@safeguard("types are checked against the engine")
def check_no_declaration(patch: pytest.MonkeyPatch) -> None:
    """A node starts with a type that cannot read its data."""
    patch.setattr(block, "check_declaration", await_nothing)


@safeguard("the types of callers are checked")
def check_no_caller(patch: pytest.MonkeyPatch) -> None:
    """A caller writes values that no node can read."""
    patch.setattr(Access, "_check_type", await_nothing)


@safeguard("a session waits a minute for lost changes")
def count_late_changes_as_lost(patch: pytest.MonkeyPatch) -> None:
    """A session continues without changes that are still on their way."""
    patch.setattr(Frontier, "_is_lost", lambda _frontier, _dependency: True)
