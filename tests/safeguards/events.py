"""The safeguards of topics and views, and the ample limits that keep a small test from reaching them."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from coterie import CoterieError, Transaction
from coterie.errors import Conflict, Unavailable
from coterie.events import (
    TopicBlock,
    View,
    block,
    checkpoints,
    delegation,
    fetching,
    outbox,
    progress,
    reading,
    relay,
)
from coterie.events.checkpoints import Checkpoint
from coterie.events.consumer import _Dispatcher
from coterie.events.progress import Cursor, Lane, Progress
from coterie.events.publishing import Publisher
from coterie.events.sharing import GroupMember, SharedCommits
from coterie.events.views.coordinator import Coordinator
from coterie.events.views.operators import Operator
from coterie.events.views.tables import CONTROL
from coterie.events.views.windows import Activity, Window
from coterie.kernel import Attempts, Journal
from coterie.kernel.detection.failover import Failover
from coterie.kernel.membership import Membership
from coterie.kernel.partitions.groups import Groups, Ownership, Unit
from coterie.ports.context import current
from coterie.ports.log import Record, Segment, Stored
from coterie.ports.store import Check, Commit
from coterie.state.strong.groups import MemberDraft, TransactionGroup

from .switches import safeguard

_NOBODY = SimpleNamespace(checks=(), fences=())
"""The owner of a journal that anybody may write."""


def _always(result: object) -> Any:
    """Return an `async` function that does nothing but return `result`."""

    async def constant(*_: object, **__: object) -> object:
        return result

    return constant


# Who owns a partition.


@safeguard("events: fence")
def write_without_a_fence(patch: pytest.MonkeyPatch) -> None:
    """A node that has lost its partition can write anything."""
    patch.setattr(Ownership, "checks", ())


@safeguard("events: fence of handlers")
def handle_without_a_fence(patch: pytest.MonkeyPatch) -> None:
    """The handlers of a node that has lost its partition commit."""
    patch.setattr(
        checkpoints, "Journal", lambda *given, **named: Journal(*given, **named | {"owner": _NOBODY})
    )


@safeguard("events: fence of assistants")
def assist_without_a_fence(patch: pytest.MonkeyPatch) -> None:
    """A node that runs a handler for the owner commits under no generation."""
    open_journal = checkpoints.open_journal
    patch.setattr(
        delegation,
        "open_journal",
        lambda runtime, group, partition, _, doubt: open_journal(runtime, group, partition, _NOBODY, doubt),
    )


@safeguard("events: fence of cursors and relays")
def save_without_a_fence(patch: pytest.MonkeyPatch) -> None:
    """A node that has lost its partition writes its cursor, or numbers the events of the outbox."""

    async def unchecked(owner: Ownership, commit: Commit) -> int:
        await owner.settle()
        try:
            return await owner.groups.store.commit(commit)
        except BaseException:
            owner.in_doubt = True
            raise

    patch.setattr(Ownership, "commit", unchecked)


@safeguard("events: taking a partition again")
def never_take_again(patch: pytest.MonkeyPatch) -> None:
    """A partition stays idle if the commit that took it got no answer."""
    take = Groups._take_one

    async def take_once(groups: Groups, unit: Unit, partition: int, check: Check, holder: str) -> None:
        if holder != groups.runtime.id:
            await take(groups, unit, partition, check, holder)

    patch.setattr(Groups, "_take_one", take_once)


@safeguard("events: early failover")
def wait_for_the_lease(patch: pytest.MonkeyPatch) -> None:
    """The partitions of a crashed node wait for the end of its lease."""
    patch.setattr(Failover, "check", lambda *_: None)


@safeguard("events: silence is no crash")
def take_silence_for_a_crash(patch: pytest.MonkeyPatch) -> None:
    """A node that is only paused loses its partitions."""
    patch.setattr(Failover, "_is_gone", _always(True))


@safeguard("events: refuting a suspicion")
def never_refute(patch: pytest.MonkeyPatch) -> None:
    """A node that still reaches the Store loses its partitions."""
    patch.setattr(Membership, "_restore", _always(None))


# Commits that get no answer.


@safeguard("events: refusing late commits of handlers")
def accept_late_commits(patch: pytest.MonkeyPatch) -> None:
    """A handler runs again although its first commit may still arrive."""
    resolve = Checkpoint.resolve
    patch.setattr(Checkpoint, "resolve", lambda self, events, _: resolve(self, events, Conflict("refused")))


@safeguard("events: refusing late cursors and relays")
def accept_late_cursors(patch: pytest.MonkeyPatch) -> None:
    """An older cursor, or an older numbering of the outbox, may overwrite a newer one."""
    patch.setattr(Ownership, "settle", _always(None))


def _take_lost_answers_for(patch: pytest.MonkeyPatch, *, success: bool) -> None:
    resolve = Checkpoint.resolve

    async def guess(checkpoint: Checkpoint, events: Sequence[Stored], error: BaseException) -> bool:
        committed = await resolve(checkpoint, events, error)
        return success if isinstance(error, Unavailable) else committed

    patch.setattr(Checkpoint, "resolve", guess)


@safeguard("events: a lost answer is no failure")
def take_lost_answers_for_failures(patch: pytest.MonkeyPatch) -> None:
    """An event whose commit got no answer is handled again."""
    _take_lost_answers_for(patch, success=False)


@safeguard("events: a lost answer is no success")
def take_lost_answers_for_successes(patch: pytest.MonkeyPatch) -> None:
    """An event whose commit got no answer is done."""
    _take_lost_answers_for(patch, success=True)


@safeguard("events: a silent assistant may have committed")
def ignore_silent_assistants(patch: pytest.MonkeyPatch) -> None:
    """An event is handled again if the node that has handled it for the owner dies before it answers."""
    patch.setattr(Checkpoint, "expect", lambda *_: None)


@safeguard("events: a failed assistant may have committed")
def ignore_failed_assistants(patch: pytest.MonkeyPatch) -> None:
    """An event is handled again if the commit of the node that has handled it for the owner got no answer."""
    result = delegation._Result
    patch.setattr(delegation, "_Result", lambda _records, *rest: result(set(), *rest))


# A group's progress.


@safeguard("events: reading what the last owner has done")
def trust_the_cursor_alone(patch: pytest.MonkeyPatch) -> None:
    """A new owner handles again what was committed since the cursor was saved."""
    handled = Checkpoint._handled

    async def none(checkpoint: Checkpoint) -> set[int]:
        await handled(checkpoint)
        return set()

    patch.setattr(Checkpoint, "_handled", none)


@safeguard("events: keeping the steps of open events")
def delete_steps_of_open_events(patch: pytest.MonkeyPatch) -> None:
    """A handler that runs again repeats its writes."""
    covered = Checkpoint._covered
    patch.setattr(
        Checkpoint, "_covered", lambda self, cursor, end: covered(self, replace(cursor, open=()), end)
    )


@safeguard("events: keeping the records of parked events")
def delete_records_of_parked_events(patch: pytest.MonkeyPatch) -> None:
    """Parked events that were handled are handled again."""
    covered = Checkpoint._covered
    patch.setattr(Checkpoint, "_covered", lambda self, cursor, _: covered(self, cursor, 0))


@safeguard("events: open events in the cursor")
def pass_open_events(patch: pytest.MonkeyPatch) -> None:
    """A new owner skips the events that were being handled."""
    cursor = Progress.cursor
    patch.setattr(Progress, "cursor", lambda self: replace(cursor(self), open=()))


@safeguard("events: parked events in the cursor")
def pass_parked_events(patch: pytest.MonkeyPatch) -> None:
    """A new owner skips the events that waited behind a stuck one."""
    cursor = Progress.cursor
    patch.setattr(Progress, "cursor", lambda self: replace(cursor(self), parked={}))


@safeguard("events: saving at a shutdown")
def leave_without_saving(patch: pytest.MonkeyPatch) -> None:
    """A node that closes without a drain lets the next one handle its last events again."""
    patch.setattr(TopicBlock, "leave", TopicBlock.close)


@safeguard("events: forgetting what was rewound or lost")
def remember_everything(patch: pytest.MonkeyPatch) -> None:
    """After a replay, or a restore of the log, a group skips the offsets that it has handled before."""

    async def keep(_journal: Journal, _owner: Ownership, cursor: Cursor, _end: int) -> Cursor:
        return cursor

    patch.setattr(checkpoints, "forget_lost", keep)


# Order.


@safeguard("events: order of a key")
def handle_keys_at_once(patch: pytest.MonkeyPatch) -> None:
    """Events of the same key are handled at the same time."""
    add = Progress.add

    def unordered(self: Progress, event: Stored) -> None:
        self._by_key = False
        add(self, event)

    patch.setattr(Progress, "add", unordered)


@safeguard("events: order behind parked events")
def overtake_parked_events(patch: pytest.MonkeyPatch) -> None:
    """New events overtake the parked ones of their key."""
    advance = Progress.advance

    def overtake(self: Progress, segment: Segment) -> None:
        parked, self.parked = self.parked, {}
        advance(self, segment)
        self.parked = parked

    patch.setattr(Progress, "advance", overtake)


@safeguard("events: order across shared commits")
def commit_out_of_turn(patch: pytest.MonkeyPatch) -> None:
    """An event commits although the commit of the one before has failed."""
    stage = SharedCommits._stage

    def out_of_turn(shared: SharedCommits, lane: Lane, _event: Stored, txn: GroupMember) -> None:
        stage(shared, lane, lane.events[lane.staged], txn)

    patch.setattr(SharedCommits, "_stage", out_of_turn)


# Handlers that share a commit, or a batch.


@safeguard("events: refusing stale reads")
def share_stale_reads(patch: pytest.MonkeyPatch) -> None:
    """A handler joins a commit in which another one has changed what it has read."""
    add = TransactionGroup.add

    def add_unchecked(group: TransactionGroup, draft: MemberDraft) -> bool:
        known = dict(group.entries)
        group.entries.clear()
        added = add(group, draft)
        group.entries.update(known | group.entries if added else known)
        return added or add(group, draft)

    patch.setattr(TransactionGroup, "add", add_unchecked)


@safeguard("events: forgetting a failed commit")
def cache_failed_commits(patch: pytest.MonkeyPatch) -> None:
    """Handlers read what a failed commit would have written."""
    commit = TransactionGroup.commit

    async def keep_entries(group: TransactionGroup, step: Any) -> int:
        known = dict(group.entries)
        try:
            return await commit(group, step)
        except CoterieError:
            group.entries.update(known)
            raise

    patch.setattr(TransactionGroup, "commit", keep_entries)


@safeguard("events: an error on stale reads is no attempt")
def blame_the_event(patch: pytest.MonkeyPatch) -> None:
    """An event is given up because its handler has read an outdated value."""
    patch.setattr(GroupMember, "is_current", _always(True))


@safeguard("events: splitting a failed batch")
def fail_batches_as_one(patch: pytest.MonkeyPatch) -> None:
    """All events of a batch take the blame for one."""
    recover = _Dispatcher._recover

    async def blame_all(dispatcher: _Dispatcher, worker: Any, error: Exception) -> None:
        if worker.batch:
            await dispatcher._keep_together(worker.batch)
        await recover(dispatcher, worker, error)

    patch.setattr(_Dispatcher, "_recover", blame_all)
    patch.setattr(_Dispatcher, "_dissolve", _always(None))


@safeguard("events: keeping a batch together")
def forget_batches(patch: pytest.MonkeyPatch) -> None:
    """A new owner puts events that have had effects into another batch."""
    cursor = Progress.cursor
    patch.setattr(Progress, "cursor", lambda self: replace(cursor(self), batches=()))


@safeguard("events: waiting for an upgrade")
def take_versions_for_alike(patch: pytest.MonkeyPatch) -> None:
    """An old node gives up the events that only a newer one can read."""
    patch.setattr(block, "fingerprint", lambda _: 0)


# Publishing and reading.


@safeguard("events: errors reach the publisher")
def hide_errors(patch: pytest.MonkeyPatch) -> None:
    """`publish` returns although the Log has not stored the event."""
    append = Publisher._append_all

    async def append_or_not(publisher: Publisher, records: Sequence[Record]) -> None:
        with suppress(CoterieError):
            await append(publisher, records)

    patch.setattr(Publisher, "_append_all", append_or_not)


@safeguard("events: publishing is a step")
def publish_outside_executions(patch: pytest.MonkeyPatch) -> None:
    """A handler that runs again publishes again."""
    publish = Publisher.publish

    def directly(publisher: Publisher, record: Record, *options: Any) -> Any:
        return (
            publisher._append_all((record,)) if current().execution else publish(publisher, record, *options)
        )

    patch.setattr(Publisher, "publish", directly)


@safeguard("events: skipping relayed duplicates")
def handle_duplicates(patch: pytest.MonkeyPatch) -> None:
    """An event that was relayed twice is handled twice."""
    patch.setattr(progress, "number_of", lambda _: 0)


@safeguard("events: finishing the last relay's work")
def skip_the_last_plan(patch: pytest.MonkeyPatch) -> None:
    """A new relay deletes the events that the last one has numbered, and perhaps not appended."""
    read, append, inherited = relay._read_plan, relay.Relay._append, list[object]()

    def inherit(value: bytes) -> object:
        inherited.append(read(value))
        return inherited[-1]

    async def append_own(self: relay.Relay, plan: Any, entries: Any) -> None:
        if not any(plan is each for each in inherited):
            await append(self, plan, entries)

    patch.setattr(relay, "_read_plan", inherit)
    patch.setattr(relay.Relay, "_append", append_own)


@safeguard("events: reading behind the cache")
def hide_evictions(patch: pytest.MonkeyPatch) -> None:
    """A reader that has fallen behind skips what the cache has dropped."""
    add = reading._Cache.add

    def add_and_hide(cache: reading._Cache, segment: Segment, keep: int) -> None:
        add(cache, segment, keep)
        cache.first = 0

    patch.setattr(reading._Cache, "add", add_and_hide)


@safeguard("events: looking into the outbox")
def overtake_the_outbox(patch: pytest.MonkeyPatch) -> None:
    """An event goes straight to the Log although an earlier one of its key waits in the outbox."""
    patch.setattr(outbox.Outbox, "stuck", _always(set()))


@safeguard("events: waiting for the parent")
def begin_new_partitions_at_once(patch: pytest.MonkeyPatch) -> None:
    """The events in an added partition overtake those of their keys in its parent."""
    patch.setattr(Publisher, "parent_of", _always(None))


@safeguard("events: knowing the stream")
def trust_offsets(patch: pytest.MonkeyPatch) -> None:
    """A group or a reader applies its offsets to a partition that has been replaced."""
    for module in (checkpoints, fetching, reading):
        patch.setattr(module, "replaced_from", _always(None))


# Views.


@safeguard("views: an input that is ahead waits")
def never_wait(patch: pytest.MonkeyPatch) -> None:
    """A backlog fills the buffers."""
    patch.setattr(Operator, "_has_ended", lambda *_: False)


@safeguard("views: a standby stays behind")
def let_standbys_overtake(patch: pytest.MonkeyPatch) -> None:
    """A standby applies events that the live version has not, so their callbacks never run."""
    take_turn = View._take_turn

    async def overtake(view: View, txn: Transaction, *events: Any) -> bool:
        control = await txn.get(view.tables.control, CONTROL)
        return (control is None or control.live == view.version) and await take_turn(view, txn, *events)

    patch.setattr(View, "_take_turn", overtake)


@safeguard("views: the live version stops")
def never_stop(patch: pytest.MonkeyPatch) -> None:
    """The live version applies events while its successor takes over."""
    take_turn = View._take_turn

    async def continue_(view: View, txn: Transaction, *events: Any) -> bool:
        control = await txn.get(view.tables.control, CONTROL)
        return (control is not None and control.live == view.version) or await take_turn(view, txn, *events)

    patch.setattr(View, "_take_turn", continue_)


@safeguard("views: catching up before a takeover")
def take_over_at_once(patch: pytest.MonkeyPatch) -> None:
    """A new version runs the callbacks of old events again."""
    patch.setattr(Coordinator, "_behind", _always(0))


@safeguard("views: a standby has no effects")
def let_standbys_act(patch: pytest.MonkeyPatch) -> None:
    """A standby writes the map and runs callbacks."""
    take_turn = View._take_turn

    async def always_live(view: View, *given: Any) -> bool:
        await take_turn(view, *given)
        return True

    patch.setattr(View, "_take_turn", always_live)


@safeguard("views: replacing old results")
def keep_old_results(patch: pytest.MonkeyPatch) -> None:
    """The map keeps what the last version has computed."""
    patch.setattr(Coordinator, "_replace_results", _always(None))


@safeguard("views: closing a window once")
def forget_closed_windows(patch: pytest.MonkeyPatch) -> None:
    """Each version closes each window."""
    fire = Coordinator._fire

    async def fire_and_forget(coordinator: Coordinator, txn: Transaction, *given: Any, **named: bool) -> bool:
        fired = await fire(coordinator, txn, *given, **named)
        txn.delete(coordinator._tables.fired, CONTROL)
        return fired

    patch.setattr(Coordinator, "_fire", fire_and_forget)


@safeguard("views: waiting for the slowest partition")
def follow_the_fastest_partition(patch: pytest.MonkeyPatch) -> None:
    """Windows close while events of slower partitions still belong into them."""
    watermark = Window.watermark

    def of_the_fastest(window: Window, partitions: Sequence[Activity]) -> float:
        return watermark(window, [max(partitions, key=lambda each: each.position.newest)])

    patch.setattr(Window, "watermark", of_the_fastest)


# Limits.


@safeguard("events: room for events")
def hold_few_events(patch: pytest.MonkeyPatch) -> None:
    """A consumer holds six events, so a few are enough to park a key."""
    patch.setattr(progress, "MAX_EVENTS", 6)


@safeguard("events: room in the outbox")
def hold_a_small_outbox(patch: pytest.MonkeyPatch) -> None:
    """An outbox holds 1,200 events, which is still more than a page of a scan."""
    patch.setattr(outbox, "_MAX_EVENTS", 1200)


@safeguard("events: room in the readers' cache")
def cache_few_events(patch: pytest.MonkeyPatch) -> None:
    """Readers fall behind their cache after two events."""
    patch.setattr(reading, "_PAGE", 2)


@safeguard("views: retrying conflicts")
def give_up_at_a_conflict(patch: pytest.MonkeyPatch) -> None:
    """Each conflict of a transaction is its last."""
    patch.setattr(Attempts, "MAX", 1)
