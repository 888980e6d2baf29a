"""Runs the reminders of one partition when they are due.

The Store is the source of truth. The schedule in memory only says when to read an entry, so a reminder that
was postponed or cancelled costs one read. The commit that saves a reminder's effects also deletes or advances
the reminder.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn

from msgspec.structs import replace

from coterie._core.cluster.claims import Lost
from coterie._core.effects.stalls import StalledWork
from coterie._core.effects.supervisor import SUSPECT, Again, Done, Failed
from coterie._core.kernel.remote_methods import method_in
from coterie._core.ports.store import Check, Commit, Entry, Put
from coterie._core.storage.reading import pages
from coterie.errors import Conflict, Unavailable

from .activation import Activation
from .base import Actor
from .effects import Effects
from .parked import delete_journal
from .records import UNFINISHED, Interrupted, Moved, Reminder, encode, is_intent, read_reminder
from .resources import Resources
from .schedule import MAX_IN_MEMORY
from .stored import OwnedPartition
from .turns import Turn

_MAX_RUNNING = 16
_POLL_S = 30.0
"""The longest sleep between two checks for due reminders, because the wall clock may jump."""
_OUTAGE_S = 0.5
_BLOCKED_S = 1.0
"""How long a reminder is put off while its actor has an unfinished message."""
_PARKED_S = 3600.0
"""How often a parked reminder is read again, in case this node was not notified that it was resumed."""


class Reminders:
    """The reminders of a partition that this node owns. `activation_of` activates an actor if necessary."""

    def __init__(
        self, resources: Resources, partition: OwnedPartition, activation_of: Callable[[str], Activation]
    ) -> None:
        self.failing: dict[str, StalledWork | None] = {}
        """By key, the reminders whose last attempt has failed, and what they wait for after an outage."""
        self._resources = resources
        self._partition = partition
        self._schedule = partition.schedule
        self._activation_of = activation_of
        self._running: set[str] = set()
        self._inherited: set[str] = set()
        """The reminders that were overdue when this node took over: one may have killed the last owner."""
        self._retry_states: dict[str, Again] = {}
        """The retry state of each failing reminder after its last attempt, by `Reminder.turn_id`."""

    async def run(self) -> NoReturn:
        """Run reminders when they are due, until cancelled."""
        await self._scan(first=True)
        while True:
            self._schedule.changed.clear()
            clock = self._resources.clock
            now = await clock.now() if self._schedule else clock.time()
            for key in self._schedule.take_due(
                now, limit=_MAX_RUNNING - len(self._running), running=self._running
            ):
                self._running.add(key)
                self._resources.spawn(self._attempt(key))
            if self._schedule.needs_scan(now) and len(self._running) < _MAX_RUNNING:
                await asyncio.sleep(_OUTAGE_S)
                await self._scan()
                continue
            due_at = self._schedule.next_after(now) + 0.001
            await clock.wait(self._schedule.changed, min(_POLL_S, due_at - now), due_at=due_at)

    async def _scan(self, *, first: bool = False) -> None:
        self._schedule.begin_scan()
        prefix = self._resources.spec._keys.reminders_in(self._partition.owner.partition)
        async for page in pages(self._resources.store, prefix):
            for entry in page:
                with self._resources.logging_failure(f"reading {entry.key}"):
                    reminder = self._read(entry)
                    self._add_to_schedule(entry, reminder)
                    if is_intent(entry):
                        self._partition.unfinished.add(reminder.actor_key)
                    elif (
                        first
                        and not (reminder.parked or reminder.is_cleanup)
                        and len(self._inherited) < MAX_IN_MEMORY
                        and reminder.next_attempt <= await self._resources.clock.now()
                    ):
                        self._inherited.add(entry.key)
        self._partition.mark_scanned()

    def _add_to_schedule(self, entry: Entry, reminder: Reminder) -> None:
        due = reminder.next_attempt
        if reminder.parked:
            due = self._resources.clock.time() + _PARKED_S
        self._schedule.add(entry.key, due)

    def _read(self, entry: Entry) -> Reminder:
        reminder = read_reminder(entry.value)
        if reminder.failures and len(self.failing) < MAX_IN_MEMORY:
            self.failing[entry.key] = self._stalled(reminder)
        return reminder

    def _stalled(self, reminder: Reminder) -> StalledWork | None:
        if reminder.stall is None:
            return None
        name = self._resources.spec.name
        command = ("actors", "reminders", "--failing", "TARGET", name)
        return StalledWork(f"the actor {name}[{reminder.actor_key}]", reminder.stall, command)

    async def _attempt(self, key: str) -> None:
        resources = self._resources
        has_failed = True
        try:
            with resources.logging_failure(f"reading {key}"), suppress(Conflict, Lost, Unavailable):
                await self._partition.owner.settle()
                entry = await resources.store.get(key)
                self.failing.pop(key, None)
                if entry is not None:
                    await self._run_if_due(entry, self._read(entry))
                has_failed = False
        finally:
            if has_failed:  # Pause, even if the failed attempt has asked for another at once.
                self._schedule.postpone(key, resources.clock.time() + _OUTAGE_S)
            self._running.discard(key)
            self._schedule.changed.set()

    async def _run_if_due(self, entry: Entry, reminder: Reminder) -> None:
        if reminder.parked or reminder.next_attempt > await self._resources.clock.now():
            self._add_to_schedule(entry, reminder)
        elif reminder.is_cleanup:
            await delete_journal(
                self._resources.store, self._resources.spec, reminder, Check(entry.key, entry.version)
            )
        elif is_intent(entry):
            await self._wake(reminder)
            self.failing.pop(entry.key, None)
        elif reminder.actor_key in self._partition.unfinished:
            await self._defer(entry, reminder)
        else:
            await self._remind(entry, reminder)

    async def _wake(self, reminder: Reminder) -> None:
        """Activate the actor, which then looks for its unfinished message."""
        resources = self._resources
        activation = self._activation_of(reminder.actor_key)
        wake = replace(resources.spec._method("on_activate"), call=Actor.on_activate)
        await activation.run_without_caller(Turn(activation.actor, wake, (), resources.new_id()))

    async def _defer(self, entry: Entry, reminder: Reminder) -> None:
        """Postpone a reminder, because its actor must first finish an interrupted message."""
        resources = self._resources
        record = await resources.store.get(resources.spec._keys.reminder(reminder.actor_key, UNFINISHED))
        if record is None:  # Its commit has failed, or a person has ended the message.
            await self._wake(reminder)
        is_parked = record is not None and read_reminder(record.value).parked
        delay_s = _POLL_S if is_parked else _BLOCKED_S
        self._schedule.add(entry.key, resources.clock.time() + delay_s)

    async def _remind(self, entry: Entry, reminder: Reminder) -> None:
        resources = self._resources
        activation = self._activation_of(reminder.actor_key)
        actor = activation.actor
        is_inherited = entry.key in self._inherited
        turn = Turn(
            actor, resources.spec._method("on_activate"), (), reminder.turn_id, is_first_attempt=False
        )

        async def work() -> None:
            body = actor.resources.payload_hook.decode(reminder.body)
            turn.method, turn.arguments = await resources.read_call(reminder.actor_key, reminder.target, body)
            await activation.run_without_caller(turn)

        def needs_new_activation(error: BaseException) -> bool:
            is_unfinished = turn.intent is not None and turn.intent.sent and not turn.intent.finished
            return is_unfinished or isinstance(error, (Interrupted, Moved))

        turn.effects = Effects.of_reminder(actor, entry)
        verdict = await resources.runtime.supervisor.attempt(
            turn.open(new=not (is_inherited or reminder.failures)),
            work,
            resources.spec.retry,
            after=self._retry_states.pop(turn.id, None),
            deaths=1 if is_inherited else 0,
            timeout_s=resources.spec.reminder_timeout_s,
            is_final=needs_new_activation,
        )
        self._inherited.discard(entry.key)
        if isinstance(verdict, Done):
            self.failing.pop(entry.key, None)
            resources.count("reminded")
            return
        if verdict.error is not None and needs_new_activation(verdict.error):
            raise Interrupted(
                f"the reminder was interrupted, and will run when {actor.name} is activated again"
            )
        # An attempt with an effect would be an unfinished message, so the next period can safely run.
        is_skipped = (
            isinstance(verdict, Failed) and reminder.every_s is not None and verdict.tries.deaths < SUSPECT
        )
        if verdict.error is not None:
            what = f"the reminder {method_in(reminder.target)} of {reminder.actor_key!r}"
            resources.report_failure(what, verdict, is_skipped=is_skipped)
        if is_skipped:
            await self._skip_period(entry, reminder)
            return
        if isinstance(verdict, Again) and len(self._retry_states) < MAX_IN_MEMORY:
            self._retry_states[turn.id] = verdict
        await self._replace(entry, Put(entry.key, encode(reminder.after(verdict, resources.clock.time()))))

    async def _skip_period(self, entry: Entry, reminder: Reminder) -> None:
        """Advance a periodic reminder to its next period, and have the journal of this one deleted."""
        resources = self._resources
        following = reminder.following(resources.clock.time())
        cleanup_key = resources.spec._keys.cleanup(reminder.actor_key, reminder.turn_id)
        cleanup = Reminder.of_cleanup(reminder.actor_key, reminder.turn_id)
        await self._replace(entry, Put(entry.key, encode(following)), Put(cleanup_key, encode(cleanup)))

    async def _replace(self, entry: Entry, *puts: Put) -> None:
        """Store reminders unless `entry` has changed, and read them again soon."""
        await self._partition.owner.commit(Commit(puts, (), (Check(entry.key, entry.version),)))
        for put in puts:
            self._schedule.add(put.key, 0.0)
