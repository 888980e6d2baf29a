"""Finishes a message that was interrupted after it had changed something outside its actor.

Before its first such effect, a turn records its intent: the message itself. The commit that ends the turn
deletes the record. An activation that finds one runs that message before any other, on the same state, and
the journal skips the effects that it already had. The record is a reminder, so it also wakes the actor.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

from msgspec.structs import replace

from ...errors import Conflict, DeadlineExceeded, Fenced, LeaseLost, Overloaded, TooLarge, Unavailable
from ...kernel.partitions.groups import Replaced
from ...ports.background import backoff_s
from ...ports.context import Call, save_session
from ...ports.store import ABSENT, Check, Commit, Entry, Put
from .records import UNFINISHED, Interrupted, Message, Reminder, encode, read_message, read_reminder
from .turns import Effects, Turn

if TYPE_CHECKING:
    from .activation import Activation

__all__ = ["Intent", "unfinished_turn"]

_log = logging.getLogger("coterie.actors")
_TRANSIENT = (asyncio.CancelledError, DeadlineExceeded, Fenced, LeaseLost, Overloaded, Unavailable)
_MAX_PAUSE_S = 5.0


class Intent:
    """The record of a turn that must be finished once it has had an outside effect."""

    def __init__(self, activation: Activation, message: Message, entry: Entry | None = None) -> None:
        self.sent: bool = False
        """Whether the Store may have the record."""
        self.recorded: bool = False
        """Whether it certainly has."""
        self._activation = activation
        self._message = message
        self._entry = entry
        self._finished = False
        self._recording = asyncio.Lock()

    @classmethod
    def of(cls, turn: Turn, here: Call) -> Intent | None:
        """Return the intent of a call or a reminder. Call it first: the method may change its arguments."""
        effects = turn.effects
        reminder = effects.check.key if effects and effects.check and not effects.abandoned else ""
        if not (turn.replies or reminder):
            return None
        spec, now = turn.method.spec, turn.activation.host.loop.time()
        target, body = spec.encode_call((), spec.given(turn.arguments))
        timeout_s = (here.deadline or now) - now
        return cls(turn.activation, Message(target, body, turn.digest, here.principal, timeout_s, reminder))

    @property
    def _key(self) -> str:
        return self._activation.host.spec.keys.reminder(self._activation.path, UNFINISHED)

    async def record(self, id_: str) -> None:
        """Return when the Store has the record of the message `id_`, or raise `Interrupted`."""
        async with self._recording:
            if not self.sent:
                activation, body = self._activation, self._activation.seal(encode(self._message))
                now, target = activation.host.clock.time(), self._message.target
                await self._write(Reminder(id_, activation.path, target, body, now, seen=save_session()))
            self._check_recorded()

    async def _write(self, record: Reminder, *checks: Check) -> None:
        activation, host, value = self._activation, self._activation.host, encode(record)
        if len(value) > host.limits.max_value_bytes:
            raise TooLarge(
                f"the arguments of {record.target} take {len(value):,} bytes, and a message with outside "
                f"effects must fit in {host.limits.max_value_bytes:,}",
                hint="store the data elsewhere, and pass its key",
            )
        self.sent = True
        activation.partition.unfinished.add(activation.path)
        unanswered = Check(host.spec.keys.replies + record.id, ABSENT)
        checks += Check(activation.stored, activation.version), unanswered
        await _commit(activation, Commit((Put(self._key, value),), (), checks))
        self.recorded = True

    def _check_recorded(self) -> None:
        if not self.recorded:  # The method has caught the error of the first attempt.
            raise Interrupted(f"{self._activation.name} could not record its message")

    def survives(self, error: BaseException) -> bool:
        """Return whether the turn must run again after `error`, rather than end with it."""
        if isinstance(error, BaseExceptionGroup):
            return any(map(self.survives, error.exceptions))
        transient = isinstance(error, _TRANSIENT) and not self._activation.host.errors.find(error)
        return self.sent and (transient or not self.recorded)

    def finish(self, turn: Turn) -> dict[str, bytes | None]:
        """If there is a record, add its deletion to the effects of `turn`, and return their writes."""
        if not self.sent:
            return {}
        self._check_recorded()
        effects = turn.effects = turn.effects or Effects(self._activation, turn.id)
        effects.writes[self._key] = None
        effects.on_commit.append(self._forget)
        return effects.writes

    def _forget(self) -> None:
        self._finished = True
        self._activation.partition.unfinished.discard(self._activation.path)

    async def resume(self, turn: Turn) -> None:
        """Run the turn that `unfinished_turn` has returned. It must already have the actor to itself."""
        activation, entry, message = self._activation, self._entry, self._message
        assert entry is not None  # noqa: S101 - see `unfinished_turn`
        found = read_reminder(entry.value)
        try:
            with activation.host.logging_failure(f"finishing {activation.name}.{turn.method.name}"):
                if found.failures:
                    await asyncio.sleep(backoff_s(found.failures, first_s=0.1, longest_s=_MAX_PAUSE_S))
                # Count the attempt first: the message itself may be what crashes the node.
                counted = replace(found, failures=found.failures + 1, error=Interrupted.__name__)
                await self._write(counted, Check(entry.key, entry.version))
                activation.host.count("resumed")
                # Read the reminder only now, because `on_activate` may have set it again.
                if (reminder := await _reminder_of(activation, message, turn.id)) is not None:
                    turn.effects = activation.partition.reminders.effects_for(activation, reminder)
                try:
                    await activation.run_own(turn, found.seen, message.principal, message.timeout_s)
                finally:
                    if self._finished:
                        await _report_divergence(turn)
        finally:
            if not self._finished:
                activation.passivate("failed")


async def unfinished_turn(activation: Activation, entry: Entry | None) -> Turn | None:
    """Return the turn that finishes the message in `entry`. Delete the entry if there can be none."""
    if entry is not None:
        host, found = activation.host, read_reminder(entry.value)
        message = read_message(activation.unseal(found.body))
        # Once its journal has expired, the message would repeat its effects.
        if found.failures < host.spec.recovery_attempts and host.clock.time() < found.due + host.journal_s:
            method, arguments = await host.read_call(activation.path, message.target, message.body)
            turn = Turn(activation, method, arguments, found.id, first=False, replies=not message.reminder)
            turn.digest, turn.intent = message.digest, Intent(activation, message, entry)
            return turn
        await _abandon(activation, entry, await _reminder_of(activation, message, found.id))
    activation.partition.unfinished.discard(activation.path)
    return None


async def _reminder_of(activation: Activation, message: Message, id_: str) -> Entry | None:
    """Return the reminder that a message runs for, unless it has been cancelled or replaced."""
    entry = await activation.get(message.reminder) if message.reminder else None
    return entry if entry is not None and read_reminder(entry.value).turn_id == id_ else None


async def _abandon(activation: Activation, entry: Entry, reminder: Entry | None) -> None:
    found, puts, checks = read_reminder(entry.value), list[Put](), [Check(entry.key, entry.version)]
    if reminder is not None:
        failed = replace(read_reminder(reminder.value), failures=found.failures, abandoned=True)
        puts.append(Put(reminder.key, encode(failed)))
        checks.append(Check(reminder.key, reminder.version))
    activation.host.count("abandoned")
    _log.error(
        "%s gives up on %s after %d attempts. Its outside effects stay, but its state was not saved",
        activation.name, found.target, found.failures,
    )  # fmt: skip
    try:
        await _commit(activation, Commit(tuple(puts), (entry.key,), tuple(checks)))
    finally:
        for put in puts:  # A turn that has read the former version skips the reminder.
            activation.partition.reminders.expect(put.key, 0.0)


async def _report_divergence(turn: Turn) -> None:
    if await turn.skipped_steps():
        turn.activation.host.count("diverged")
        _log.error(
            "%s.%s took another path when it ran again, so its state may not match its outside effects. "
            "If it reads a map and then changes it, do both in one update or transaction",
            turn.activation.name, turn.method.name,
        )  # fmt: skip


async def _commit(activation: Activation, commit: Commit) -> None:
    try:
        await activation.partition.owner.commit(commit)
    except (Conflict, Replaced, Unavailable) as error:
        why = str(error) or "it has moved"
        raise Interrupted(f"{activation.name} could not record its message: {why}") from error
