"""The safeguards of eventual and causal maps: disks, quorums, partitions, upkeep and sessions."""

from __future__ import annotations

import itertools
import os
import zlib
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from coterie.kernel.sessions.calls import SessionChannel, unwrap
from coterie.kernel.sessions.session import Session
from coterie.state.merged import backup, causal, garbage, history, journal, once, remote, schema
from coterie.state.merged.access import Access
from coterie.state.merged.causal import CausalAccess
from coterie.state.merged.directories import Orphans
from coterie.state.merged.frontier import Frontier
from coterie.state.merged.garbage import Barrier, Collector
from coterie.state.merged.history import History
from coterie.state.merged.local import LocalReplica
from coterie.state.merged.log import ReplicaLog
from coterie.state.merged.placement import Placement
from coterie.state.merged.quarantine import Quarantine
from coterie.state.merged.registry import Registry
from coterie.state.merged.roster import ReplicaState, Roster
from coterie.state.merged.skew import CheckedClock
from coterie.state.merged.storage import Storage
from coterie.state.merged.sync import Request, Synchronizer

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


@safeguard("a join keeps the writes made meanwhile")
def join_over_new_writes(patch: pytest.MonkeyPatch) -> None:
    """A join does not hear of the keys that change while it runs, and overwrites them."""
    around(patch, ReplicaLog, "_notify")(lambda notify, log, _keys=(): notify(log))


@safeguard("a new writer at each start")
def keep_one_writer(patch: pytest.MonkeyPatch) -> None:
    """A restored disk uses dots again."""
    patch.setattr(Storage, "new_writer", lambda storage: zlib.crc32(storage.directory.name.encode()))


@safeguard("pushes name their epoch")
def take_pushes_of_any_epoch(patch: pytest.MonkeyPatch) -> None:
    """A copy takes changes that were chosen for what it held before a restart."""

    @around(patch, Synchronizer, "_answer")
    def _(answer: Any, sync: Synchronizer, request: Request) -> Any:
        logs = {
            name: replace(push, epoch=sync.log(name).writer)
            for name, push in request.logs.items()
            if name in sync._logs
        }
        return answer(sync, replace(request, logs=logs))


@safeguard("an interrupted restore starts again")
def trust_half_a_restore(patch: pytest.MonkeyPatch) -> None:
    """The directory that an interrupted import has left counts as complete."""
    patch.setattr(backup, "replicas_in", lambda root: list(root.glob("*")))


@safeguard("receipts of updates")
def store_no_receipts(patch: pytest.MonkeyPatch) -> None:
    """Code that runs again cannot find its interrupted update, and repeats it."""
    patch.setattr(once, "with_receipt", lambda delta, _receipt: delta)


@safeguard("receipts in checkpoints")
def checkpoint_no_receipts(patch: pytest.MonkeyPatch) -> None:
    """A checkpoint forgets which updates were stored."""

    @around(patch, Storage, "capture")
    def _(capture: Any, storage: Storage) -> Any:
        return capture(Altered(storage, receipts=()))


@safeguard("write quorums")
def acknowledge_at_once(patch: pytest.MonkeyPatch) -> None:
    """A write returns as soon as one replica has it."""
    patch.setattr(LocalReplica, "_replicated", await_nothing)


@safeguard("read quorums")
def read_one_replica(patch: pytest.MonkeyPatch) -> None:
    """A read asks one replica, whatever its quorum."""
    around(patch, Access, "read")(lambda read, access, mapping, key, _quorum: read(access, mapping, key, 1))


@safeguard("read repair")
def never_repair(patch: pytest.MonkeyPatch) -> None:
    """Replicas that a read has found to disagree stay as they are."""
    patch.setattr(Access, "_repair", await_nothing)


@safeguard("anti-entropy")
def pass_nothing_on(patch: pytest.MonkeyPatch) -> None:
    """A node sends only when it has writes of its own."""

    @around(patch, Synchronizer, "_request")
    def _(request: Any, sync: Synchronizer, peer: Any) -> Any:
        return request(Altered(sync, _overdue={}), peer)


@safeguard("a key is lent to one caller")
def lend_a_key_twice(patch: pytest.MonkeyPatch) -> None:
    """Two callers edit the same state of a key."""
    patch.setattr(remote, "WeakValueDictionary", lambda: Altered(None, setdefault=lambda _key, new: new))


@safeguard("a peer behind the history gets the state")
def ignore_truncation(patch: pytest.MonkeyPatch) -> None:
    """A peer is sent what is left of the history, although it lacks earlier changes."""
    patch.setattr(History, "since", History._above)


@safeguard("changes travel in causal order")
def relay_out_of_order(patch: pytest.MonkeyPatch) -> None:
    """Changes are passed on writer by writer, so an effect may come before its cause."""
    patch.setattr(history, "heapq", Altered(None, merge=itertools.chain))


@safeguard("hints stay until the owners have them")
def drop_hints_early(patch: pytest.MonkeyPatch) -> None:
    """A copy of another node's partition counts as handed off at once."""
    patch.setattr(
        Synchronizer,
        "handed_off",
        lambda sync, log: bool(log.seen) and log.name not in sync.placement.claimed,
    )


@safeguard("a new writer after a hand-off")
def keep_the_writer_of_a_dropped_log(patch: pytest.MonkeyPatch) -> None:
    """The next hint gets a dot that the owners have seen already."""

    @around(patch, ReplicaLog, "_reset")
    def _(reset: Any, log: ReplicaLog) -> None:
        former = vars(log).get("writer")
        reset(log)
        log.writer = former or log.writer


@safeguard("reads of all replicas find hints")
def ask_only_owners(patch: pytest.MonkeyPatch) -> None:
    """A read of all replicas misses a write that is still a hint."""
    patch.setattr(Access, "_read_all", Access._read)


@safeguard("write quorums count former owners")
def ignore_former_owners(patch: pytest.MonkeyPatch) -> None:
    """The quorum does not grow while a partition moves."""

    @around(patch, LocalReplica, "_replicated")
    def _(replicated: Any, local: LocalReplica, *more: Any) -> Any:
        roster = Altered(local._roster, replicas=lambda log: len(local._roster.holders(log)))
        return replicated(Altered(local, _roster=roster), *more)


@safeguard("new owners wait for absent holders")
def ignore_absent_holders(patch: pytest.MonkeyPatch) -> None:
    """A partition reads as empty while the nodes that hold it are stopped."""

    @around(patch, Placement, "_has_caught_up")
    def _(has_caught_up: Any, placement: Placement, name: str) -> Any:
        def present(log: str) -> list[str]:
            return [each for each in placement._roster.holders(log) if placement._peers.agreed(each, log)]

        return has_caught_up(Altered(placement, _roster=Altered(placement._roster, holders=present)), name)


@safeguard("the registry of replicas")
def list_no_replicas(patch: pytest.MonkeyPatch) -> None:
    """Replicas that have never met each take themselves for the whole cluster."""

    async def nobody(_registry: Registry) -> list[Any]:
        return []

    patch.setattr(Registry, "read", nobody)


@safeguard("collection waits for every replica")
def collect_alone(patch: pytest.MonkeyPatch) -> None:
    """The collector asks only itself what is stable."""

    async def ask_itself(collector: Collector, logs: list[str]) -> dict[str, list[Barrier]]:
        return {log: [barrier] for log, barrier in zip(logs, await collector._barrier(logs), strict=True)}

    patch.setattr(Collector, "_ask", ask_itself)


@safeguard("collection waits for callers")
def collect_during_loans(patch: pytest.MonkeyPatch) -> None:
    """A tombstone is collected while a caller is editing a state from before it."""
    patch.setattr(remote.ReplicaServer, "finish_loans", await_nothing)


@safeguard("collection spares maps of edges")
def collect_despite_edges(patch: pytest.MonkeyPatch) -> None:
    """The collector does not hear that another node serves the map to edges."""

    @around(patch, Collector, "_collect")
    def _(collect: Any, collector: Collector, backlog: Any, barriers: list[Barrier]) -> Any:
        return collect(collector, backlog, [replace(each, edges=False) for each in barriers])


@safeguard("totals of ended writers are folded")
def never_fold(patch: pytest.MonkeyPatch) -> None:
    """A counter grows with each start of a node."""
    patch.setattr(Collector, "_ended_writers", lambda _collector: [])


@safeguard("a copied disk has another lock file")
def take_a_copy_for_a_restart(patch: pytest.MonkeyPatch) -> None:
    """A copy of a directory folds the totals that its original is continuing."""

    @around(patch, Collector, "_ended_writers")
    def _(ended_writers: Any, collector: Collector) -> Any:
        saved = collector._storage.meta.get("writers")
        return ended_writers(Altered(collector, _lock=saved and garbage._read_writers(saved).lock))


@safeguard("a cloned disk has no clean stop")
def take_a_clone_for_a_clean_stop(patch: pytest.MonkeyPatch) -> None:
    """The clone of a running node folds the totals that its original is continuing."""
    patch.setattr(journal.Journal, "sealed", property(lambda _journal: True, nothing), raising=False)


@safeguard("a lone node does not fold after a reboot")
def fold_without_a_witness(patch: pytest.MonkeyPatch) -> None:
    """Two clones of a cluster's only node both fold the same totals."""

    @around(patch, Collector, "_ended_writers")
    def _(ended_writers: Any, collector: Collector) -> Any:
        roster = Altered(None, records={"witness": Altered(None, state=ReplicaState.ACTIVE)})
        return ended_writers(Altered(collector, _roster=roster))


@safeguard("notices of quarantine")
def leave_no_notice(patch: pytest.MonkeyPatch) -> None:
    """A forgotten node returns and undoes removals whose tombstones are gone."""
    patch.setattr(Roster, "needing_notice", lambda _roster, _name: [])


@safeguard("quarantined directories are not adopted")
def adopt_quarantined_directories(patch: pytest.MonkeyPatch) -> None:
    """A neighbour merges the writes that a quarantine holds back."""

    @around(patch, Orphans, "_merge")
    def _(merge: Any, orphans: Orphans, directory: Path) -> Any:
        return merge(Altered(orphans, _roster=Altered(orphans._roster, quarantined=nothing)), directory)


@safeguard("quarantined nodes cannot push")
def take_pushes_from_anybody(patch: pytest.MonkeyPatch) -> None:
    """A node that has not heard of its quarantine gets its writes through."""
    around(patch, Synchronizer, "_answer")(
        lambda answer, sync, request: answer(sync, replace(request, sender=""))
    )


@safeguard("a new writer in quarantine")
def continue_totals_in_quarantine(patch: pytest.MonkeyPatch) -> None:
    """A returning node continues a total that was reset without it."""

    @around(patch, Quarantine, "review")
    async def _(review: Any, quarantine: Quarantine) -> None:
        writers = {log: log.writer for log in quarantine._storage.logs.values()}
        await review(quarantine)
        for log, writer in writers.items():
            log.writer = writer


@safeguard("writes use the median clock")
def stamp_with_the_own_clock(patch: pytest.MonkeyPatch) -> None:
    """A clock that is ahead wins against all concurrent writes."""
    patch.setattr(CheckedClock, "now", lambda clock: clock._clock.time())


@safeguard("callers use a replica's clock")
def trust_the_clock_of_a_caller(patch: pytest.MonkeyPatch) -> None:
    """A caller with a wrong clock never finds out."""
    patch.setattr(CheckedClock, "follow", nothing)


@safeguard("one wrong clock is no majority")
def follow_the_other_clock(patch: pytest.MonkeyPatch) -> None:
    """Of two nodes, the one whose clock is right adopts the time of the other."""
    around(patch, CheckedClock, "compare")(lambda compare, clock, origins: compare(clock, [*origins] * 2))


@safeguard("types are checked against the disk")
def forget_stored_types(patch: pytest.MonkeyPatch) -> None:
    """A node starts with a type that cannot read its data."""
    patch.setattr(schema, "_stored", lambda _storage: {})


@safeguard("types include the fields of peers")
def forget_foreign_fields(patch: pytest.MonkeyPatch) -> None:
    """A node starts with a type that contradicts a field which it has stored for its peers."""
    patch.setattr(schema, "with_fields_of", lambda shape, _other: shape)


@safeguard("incompatible types are kept apart")
def mix_types(patch: pytest.MonkeyPatch) -> None:
    """Nodes exchange a map that they declare with different types."""
    patch.setattr(Roster, "mismatched", lambda _roster, _record, _log: "")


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


@safeguard("sessions remember reads")
def forget_reads(patch: pytest.MonkeyPatch) -> None:
    """After a read on a node, the session may go back in time."""

    @around(patch, CausalAccess, "_run")
    def _(run: Any, access: CausalAccess, work: Any, *, reads: bool, **options: Any) -> Any:
        if reads and access._frontier is not None:
            needed = list(causal._session().dependencies)
            access = Altered(access, _frontier=Altered(access._frontier, dots=lambda: needed))
        return run(access, work, reads=reads, **options)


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

    @around(patch, CausalAccess, "_run")
    def _(run: Any, access: CausalAccess, work: Any, *, reads: bool, **options: Any) -> Any:
        return run(access if reads else Altered(access, _give_up=nothing), work, reads=reads, **options)


@safeguard("sessions of callers wait")
def serve_callers_when_behind(patch: pytest.MonkeyPatch) -> None:
    """A replica that is behind refuses no other process."""

    @around(patch, causal, "_answer")
    def _(answer: Any, frontier: Frontier, messenger: Any, request: Any) -> Any:
        needed, _required, question, body = request
        return answer(frontier, messenger, (needed, False, question, body))


@safeguard("only what no replica has counts as lost")
def count_late_changes_as_lost(patch: pytest.MonkeyPatch) -> None:
    """A session continues without changes that are still on their way."""

    async def all_of_them(_frontier: Frontier, missing: list[Any]) -> list[Any]:
        return missing

    patch.setattr(Frontier, "_find_lost", all_of_them)
