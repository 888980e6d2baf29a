"""`Reminders`: runs the reminders of one partition.

The Store has the truth. Memory only says when to look at an entry, so a reminder that was postponed or
cancelled costs one read. The commit that saves a reminder's effects also deletes or advances it.
"""

from __future__ import annotations

import asyncio
import logging
import math
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, NoReturn

from msgspec.structs import replace

from ...errors import Conflict, Unavailable
from ...kernel.partitions.groups import Replaced
from ...kernel.reading import pages
from ...ports.background import backoff_s, wait_at_most
from ...ports.store import Check, Commit, Entry, Put
from .actor import Actor
from .records import UNFINISHED, Interrupted, Moved, Reminder, encode, read_reminder
from .turns import Effects, Turn

if TYPE_CHECKING:
    from .activation import Activation
    from .host import Host, Partition

__all__ = ["Reminders"]

_log = logging.getLogger("coterie.actors")
MAX_EXPECTED = 8192
"""How many reminders of a partition are kept in memory. A scan finds the later ones when their time comes."""
_MAX_RUNNING = 16
_POLL_S = 30.0
"""The longest sleep, since the wall clock may jump."""
_OUTAGE_S = 0.5
_MAX_PAUSE_S = 300.0


class Reminders:
    """The reminders of a partition that this node owns."""

    def __init__(self, host: Host, partition: Partition) -> None:
        self.failing: set[str] = set()
        self.scanned: bool = False
        self._host = host
        self._partition = partition
        self._expected: dict[str, float] = {}
        self._horizon = -math.inf
        """All reminders that are due before this time are in `_expected`."""
        self._wake_at = math.inf
        self._running: set[str] = set()
        self._changed = asyncio.Event()

    def expect(self, key: str, due: float) -> None:
        """Look at the entry `key` no later than `due`."""
        if due >= self._expected.get(key, self._horizon):
            return
        self._expected[key] = due
        if len(self._expected) > MAX_EXPECTED:
            ordered = sorted(self._expected.items(), key=lambda item: item[1])
            self._expected = dict(ordered[: MAX_EXPECTED // 2])
            self._horizon = min(self._horizon, ordered[MAX_EXPECTED // 2][1])
        if due < self._wake_at:
            self._changed.set()

    async def run(self) -> NoReturn:
        """Run reminders when they are due, until cancelled."""
        await self._scan()
        while True:
            self._changed.clear()
            now = self._host.clock.time()
            ready = (key for key, due in self._expected.items() if due <= now and key not in self._running)
            for key in list(islice(ready, _MAX_RUNNING - len(self._running))):
                del self._expected[key]
                self._running.add(key)
                self._host.spawn(self._attempt(key))
            if self._horizon <= now and len(self._running) < _MAX_RUNNING:
                await asyncio.sleep(_OUTAGE_S)
                await self._scan()
                continue
            later = (due for due in (*self._expected.values(), self._horizon) if due > now)
            self._wake_at = min(later, default=math.inf)
            await wait_at_most(self._changed, min(_POLL_S, self._wake_at - now + 0.001))

    async def _scan(self) -> None:
        self._horizon = math.inf
        prefix = self._host.spec.keys.reminders_in(self._partition.owner.partition)
        async for page in pages(self._host.store, prefix):
            for entry in page:
                with self._host.logging_failure(f"reading {entry.key}"):
                    reminder = self._read(entry)
                    self.expect(entry.key, reminder.next_attempt)
                    if _is_intent(entry):
                        self._partition.unfinished.add(reminder.path)
        self.scanned = True

    def _read(self, entry: Entry) -> Reminder:
        reminder = read_reminder(entry.value)
        if reminder.failures and len(self.failing) < MAX_EXPECTED:
            self.failing.add(entry.key)
        return reminder

    async def _attempt(self, key: str) -> None:
        host, again_s = self._host, _OUTAGE_S
        try:
            with host.logging_failure(f"reading {key}"), suppress(Conflict, Replaced, Unavailable):
                await self._partition.owner.settle()
                entry = await host.store.get(key)
                self.failing.discard(key)
                if entry is not None:
                    await self._run_if_due(entry, self._read(entry))
                again_s = math.inf
        finally:
            if again_s < math.inf:  # Pause, even if the failed attempt has asked for another at once.
                self._expected.pop(key, None)
                self.expect(key, host.clock.time() + again_s)
            self._running.discard(key)
            self._changed.set()

    async def _run_if_due(self, entry: Entry, reminder: Reminder) -> None:
        host = self._host
        if reminder.next_attempt > host.clock.time():
            self.expect(entry.key, reminder.next_attempt)
            return
        try:
            activation = host.active.get(reminder.path) or host.activate(reminder.path)
            activation.messages += 1
            await activation.run_own(await self.turn_for(activation, entry), reminder.seen)
        except (Interrupted, Moved):
            raise
        except Exception as error:  # noqa: BLE001 - the program's own
            await self._postpone(Check(entry.key, entry.version), reminder, error)
        else:
            self.failing.discard(entry.key)
            host.count("reminded")

    async def turn_for(self, activation: Activation, entry: Entry) -> Turn:
        """Return the turn that runs the reminder in `entry`."""
        host, reminder = self._host, read_reminder(entry.value)
        if _is_intent(entry):  # It is enough to wake the actor, which then finishes the message.
            wake = replace(host.spec.method("on_activate"), call=Actor.on_activate)
            return Turn(activation, wake, (), host.new_id())
        body, effects = activation.unseal(reminder.body), self.effects_for(activation, entry)
        method, arguments = await host.read_call(reminder.path, reminder.target, body)
        return Turn(activation, method, arguments, reminder.turn_id, first=False, effects=effects)

    def effects_for(self, activation: Activation, entry: Entry) -> Effects:
        """Return the effects that delete or advance the reminder in `entry`."""
        host, reminder = self._host, read_reminder(entry.value)
        body, effects = activation.unseal(reminder.body), Effects(activation, reminder.turn_id)
        effects.abandoned = reminder.abandoned
        check = effects.check = Check(entry.key, entry.version)
        if reminder.every_s is None:
            effects.writes[check.key] = None
        else:  # Skip the periods that were missed.
            periods = 1 + (host.clock.time() - reminder.due) // reminder.every_s
            due, sealed = reminder.due + max(1, periods) * reminder.every_s, activation.seal(body)
            following = replace(
                reminder, body=sealed, due=due, failures=0, retry_at=0.0, error="", abandoned=False
            )
            effects.set_reminder(check.key, following)
        return effects

    async def _postpone(self, check: Check, reminder: Reminder, error: Exception) -> None:
        host, failures = self._host, reminder.failures + 1
        pause_s = backoff_s(failures, first_s=0.25, longest_s=_MAX_PAUSE_S)
        name, kind = reminder.target.partition("(")[0], type(error).__name__
        _log.error(
            "the reminder %s of %r failed, and is retried in %g s: %s: %s",
            name, reminder.path, pause_s, kind, error, exc_info=error,
        )  # fmt: skip
        host.count("reminder_failed")
        failed = replace(reminder, failures=failures, retry_at=host.clock.time() + pause_s, error=kind)
        await self._partition.owner.commit(Commit((Put(check.key, encode(failed)),), (), (check,)))
        self.expect(check.key, 0.0)


def _is_intent(entry: Entry) -> bool:
    return entry.key.endswith(f"/{UNFINISHED}")
