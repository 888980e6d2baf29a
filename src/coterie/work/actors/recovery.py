"""How a new activation finds the message that an earlier one has left unfinished; see `intents`."""

from __future__ import annotations

import asyncio
import logging

from msgspec.structs import replace

from ...ports.background import backoff_s
from ...ports.store import Check, Commit, Entry, Put
from .effects import Effects
from .intents import Intent, commit_intent
from .records import Message, Reminder, encode, read_message, read_reminder
from .resources import Resources
from .stored import StoredActor
from .turns import Turn

__all__ = ["Unfinished", "find_unfinished"]

_log = logging.getLogger("coterie.actors")
_MAX_PAUSE_S = 5.0


class Unfinished:
    """An interrupted message, whose record is in `entry`, and the turn that is to finish it."""

    def __init__(self, turn: Turn, message: Message, entry: Entry) -> None:
        self.turn: Turn = turn
        self.message: Message = message
        self.intent: Intent = Intent(turn.actor, message)
        self.record: Reminder = read_reminder(entry.value)
        self._entry = entry
        turn.digest, turn.intent = message.digest, self.intent

    async def begin(self) -> None:
        """Return when the turn may run. It must already have the actor to itself."""
        actor, failures = self.turn.actor, self.record.failures
        if failures:
            await asyncio.sleep(backoff_s(failures, first_s=0.1, longest_s=_MAX_PAUSE_S))
        # Count the attempt first: the message itself may be what crashes the node.
        await self.intent.count_attempt(self._entry)
        actor.resources.count("resumed")
        # Read the reminder only now, because `on_activate` may have set it again.
        if (reminder := await _reminder_of(actor, self.message, self.turn.id)) is not None:
            self.turn.effects = Effects.of_reminder(actor, reminder)

    async def report_divergence(self) -> None:
        """Log an error if the turn has ended without a step that an earlier attempt had committed."""
        turn = self.turn
        if self.intent.finished and await turn.skipped_steps():
            turn.actor.resources.count("diverged")
            _log.error(
                "%s.%s took another path when it ran again, so its state may not match its outside effects. "
                "If it reads a map and then changes it, do both in one update or transaction",
                turn.actor.name, turn.method.name,
            )  # fmt: skip


async def find_unfinished(actor: StoredActor, entry: Entry | None) -> Unfinished | None:
    """Return the message in `entry`, if it can still be finished. Otherwise delete the entry."""
    if entry is not None:
        resources, found = actor.resources, read_reminder(entry.value)
        message = read_message(actor.unseal(found.body))
        if found.failures < resources.spec.recovery_attempts and await _has_journal(resources, found):
            method, arguments = await resources.read_call(actor.path, message.target, message.body)
            turn = Turn(actor, method, arguments, found.id, first=False, replies=not message.reminder)
            return Unfinished(turn, message, entry)
        await _abandon(actor, entry, await _reminder_of(actor, message, found.id))
    actor.partition.unfinished.discard(actor.path)
    return None


async def _has_journal(resources: Resources, record: Reminder) -> bool:
    """Once its journal has expired, a message would repeat its effects."""
    return await resources.clock.now() < record.due + resources.journal_s


async def _reminder_of(actor: StoredActor, message: Message, id_: str) -> Entry | None:
    """Return the reminder that a message runs for, unless it has been cancelled or replaced."""
    entry = await actor.get(message.reminder) if message.reminder else None
    return entry if entry is not None and read_reminder(entry.value).turn_id == id_ else None


async def _abandon(actor: StoredActor, entry: Entry, reminder: Entry | None) -> None:
    found, puts, checks = read_reminder(entry.value), list[Put](), [Check(entry.key, entry.version)]
    if reminder is not None:
        failed = replace(read_reminder(reminder.value), failures=found.failures, abandoned=True)
        puts.append(Put(reminder.key, encode(failed)))
        checks.append(Check(reminder.key, reminder.version))
    actor.resources.count("abandoned")
    _log.error(
        "%s gives up on %s after %d attempts. Its outside effects stay, but its state was not saved",
        actor.name, found.target, found.failures,
    )  # fmt: skip
    try:
        await commit_intent(actor, Commit(tuple(puts), (entry.key,), tuple(checks)))
    finally:
        for put in puts:  # A turn that has read the former version skips the reminder.
            actor.partition.agenda.expect(put.key, 0.0)
