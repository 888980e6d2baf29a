"""`Reminders`: runs the reminders of one partition.

The Store has the truth. Memory only says when to look at an entry, so a reminder that was postponed or
cancelled costs one read. The commit that saves a reminder's effects also deletes or advances it.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn

from msgspec.structs import replace

from ...errors import Conflict, Unavailable
from ...kernel.partitions.groups import Replaced
from ...kernel.reading import pages
from ...ports.background import backoff_s, wait_at_most
from ...ports.store import Check, Commit, Entry, Put
from .activation import Activation
from .actor import Actor
from .agenda import MAX_EXPECTED
from .effects import Effects
from .records import UNFINISHED, Interrupted, Moved, Reminder, encode, read_reminder
from .resources import Resources
from .stored import OwnedPartition, StoredActor
from .turns import Turn

__all__ = ["Reminders"]

_log = logging.getLogger("coterie.actors")
_MAX_RUNNING = 16
_POLL_S = 30.0
"""The longest sleep, since the wall clock may jump."""
_OUTAGE_S = 0.5
_MAX_PAUSE_S = 300.0


class Reminders:
    """The reminders of a partition that this node owns. `activation_of` activates an actor if necessary."""

    def __init__(
        self, resources: Resources, partition: OwnedPartition, activation_of: Callable[[str], Activation]
    ) -> None:
        self.failing: set[str] = set()
        self._resources = resources
        self._partition = partition
        self._agenda = partition.agenda
        self._activation_of = activation_of
        self._running: set[str] = set()

    async def run(self) -> NoReturn:
        """Run reminders when they are due, until cancelled."""
        await self._scan()
        while True:
            self._agenda.changed.clear()
            clock = self._resources.clock
            now = await clock.now() if self._agenda else clock.time()
            for key in self._agenda.take_due(now, limit=_MAX_RUNNING - len(self._running), but=self._running):
                self._running.add(key)
                self._resources.spawn(self._attempt(key))
            if self._agenda.horizon <= now and len(self._running) < _MAX_RUNNING:
                await asyncio.sleep(_OUTAGE_S)
                await self._scan()
                continue
            sleep_s = self._agenda.next_after(now) - now + 0.001
            await wait_at_most(self._agenda.changed, min(_POLL_S, sleep_s))

    async def _scan(self) -> None:
        self._agenda.expect_all()
        prefix = self._resources.spec.keys.reminders_in(self._partition.owner.partition)
        async for page in pages(self._resources.store, prefix):
            for entry in page:
                with self._resources.logging_failure(f"reading {entry.key}"):
                    reminder = self._read(entry)
                    self._agenda.expect(entry.key, reminder.next_attempt)
                    if _is_intent(entry):
                        self._partition.unfinished.add(reminder.path)
        self._partition.note_scanned()

    def _read(self, entry: Entry) -> Reminder:
        reminder = read_reminder(entry.value)
        if reminder.failures and len(self.failing) < MAX_EXPECTED:
            self.failing.add(entry.key)
        return reminder

    async def _attempt(self, key: str) -> None:
        resources, again_s = self._resources, _OUTAGE_S
        try:
            with resources.logging_failure(f"reading {key}"), suppress(Conflict, Replaced, Unavailable):
                await self._partition.owner.settle()
                entry = await resources.store.get(key)
                self.failing.discard(key)
                if entry is not None:
                    await self._run_if_due(entry, self._read(entry))
                again_s = math.inf
        finally:
            if again_s < math.inf:  # Pause, even if the failed attempt has asked for another at once.
                self._agenda.put_off(key, resources.clock.time() + again_s)
            self._running.discard(key)
            self._agenda.changed.set()

    async def _run_if_due(self, entry: Entry, reminder: Reminder) -> None:
        resources = self._resources
        if reminder.next_attempt > await resources.clock.now():
            self._agenda.expect(entry.key, reminder.next_attempt)
            return
        try:
            activation = self._activation_of(reminder.path)
            await activation.run_own(await self._turn_for(activation.actor, entry), reminder.seen)
        except (Interrupted, Moved):
            raise
        except Exception as error:  # noqa: BLE001 - the program's own
            await self._postpone(Check(entry.key, entry.version), reminder, error)
        else:
            self.failing.discard(entry.key)
            resources.count("reminded")

    async def _turn_for(self, actor: StoredActor, entry: Entry) -> Turn:
        """Return the turn that runs the reminder in `entry`."""
        resources, reminder = self._resources, read_reminder(entry.value)
        if _is_intent(entry):  # It is enough to wake the actor, which then finishes the message.
            wake = replace(resources.spec.method("on_activate"), call=Actor.on_activate)
            return Turn(actor, wake, (), resources.new_id())
        body, effects = actor.unseal(reminder.body), Effects.of_reminder(actor, entry)
        method, arguments = await resources.read_call(reminder.path, reminder.target, body)
        return Turn(actor, method, arguments, reminder.turn_id, first=False, effects=effects)

    async def _postpone(self, check: Check, reminder: Reminder, error: Exception) -> None:
        resources, failures = self._resources, reminder.failures + 1
        pause_s = backoff_s(failures, first_s=0.25, longest_s=_MAX_PAUSE_S)
        name, kind = reminder.target.partition("(")[0], type(error).__name__
        _log.error(
            "the reminder %s of %r failed, and is retried in %g s: %s: %s",
            name, reminder.path, pause_s, kind, error, exc_info=error,
        )  # fmt: skip
        resources.count("reminder_failed")
        failed = replace(reminder, failures=failures, retry_at=resources.clock.time() + pause_s, error=kind)
        await self._partition.owner.commit(Commit((Put(check.key, encode(failed)),), (), (check,)))
        self._agenda.expect(check.key, 0.0)


def _is_intent(entry: Entry) -> bool:
    return entry.key.endswith(f"/{UNFINISHED}")
