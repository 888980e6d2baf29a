"""How a new activation finds the message that an earlier one has left unfinished; see `intents`."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Awaitable, Callable

from coterie import Principal
from coterie._core.effects.supervisor import Again, Done, Failed
from coterie._core.ports.store import Check, Commit, Entry, Put
from coterie.errors import Outcome, Parked

from .effects import Effects
from .intents import TurnIntent, commit_intent
from .records import UNFINISHED, ActorMessage, encode, read_message, read_reminder
from .stored import StoredActor
from .turns import Turn

__all__ = ["Unfinished", "count_failure", "find_unfinished"]


class Unfinished:
    """An interrupted message, whose record is in `entry`, and the turn that is to finish it."""

    def __init__(self, turn: Turn, message: ActorMessage, entry: Entry) -> None:
        self.turn: Turn = turn
        self.intent: TurnIntent = TurnIntent(turn.actor, message, recorded=True)
        self._message = message
        self._entry = entry
        turn.digest, turn.caller, turn.intent = message.digest, message.caller, self.intent

    async def attempt(self, run: Callable[[Turn, Principal | None, float], Awaitable[None]]) -> None:
        """Make one attempt with `run`, and store what follows a failure. The turn must have its actor."""
        turn, message = self.turn, self._message
        resources, after = turn.actor.resources, None
        timeout_s = max(message.timeout_s, resources.spec.reminder_timeout_s)

        async def work() -> None:
            resources.count("resumed")
            # Read the reminder only now, because `on_activate` may have set it again.
            if (reminder := await _reminder_of(turn.actor, message, turn.id)) is not None:
                turn.effects = Effects.of_reminder(turn.actor, reminder)
            await run(turn, message.principal, timeout_s)

        while True:
            verdict = await resources.runtime.supervisor.attempt(
                turn.open(new=False),
                work,
                resources.spec.retry,
                after=after,
                deaths=1,
                timeout_s=timeout_s,
                is_final=lambda _error: self.intent.is_ending,
            )
            if not isinstance(verdict, Again) or verdict.error is not None:
                break
            await asyncio.sleep((after := verdict).pause_s)
        if not isinstance(verdict, Done) and not self.intent.is_ending:
            await _note_failure(turn, verdict)


async def count_failure(turn: Turn, error: BaseException) -> None:
    """Count the first attempt at a turn that has failed after an effect. It must still have its actor."""
    resources = turn.actor.resources
    verdict = await resources.runtime.supervisor.judge(turn.open(new=True), error, resources.spec.retry)
    await _note_failure(turn, verdict)


async def _note_failure(turn: Turn, verdict: Again | Failed) -> None:
    """Write into the record of an unfinished message when it runs again, or that it is parked."""
    actor, resources = turn.actor, turn.actor.resources
    resources.note_failure(f"{actor.name}.{turn.method.name}", verdict)
    if (entry := await actor.get(actor.unfinished_key)) is not None:
        record = read_reminder(entry.value).after(verdict, resources.clock.time())
        put = Put(entry.key, encode(record))
        await commit_intent(actor, Commit((put,), (), (Check(entry.key, entry.version),)))


async def find_unfinished(actor: StoredActor, entry: Entry | None, waiting: str) -> Unfinished | None:
    """Return the message in `entry`, if there is one. If it is parked, refuse the message `waiting`."""
    if entry is None:
        actor.partition.unfinished.discard(actor.key)
        return None
    found = read_reminder(entry.value)
    if found.parked:
        words = (actor.resources.spec.name, actor.key, UNFINISHED)
        raise Parked(
            f"{actor.name} is parked: its message {found.target.partition('(')[0]} has had effects, "
            f"and cannot be finished ({found.error.partition(':')[0]})",  # The rest is for operators.
            hint=f"correct the cause, and run `coterie actors resume-reminder TARGET {shlex.join(words)}`; "
            "`cancel-reminder` ends the message instead",
            outcome=Outcome.UNKNOWN if waiting == found.id else Outcome.NOT_APPLIED,
        )
    message = read_message(actor.resources.payload_hook.decode(found.body))
    method, arguments = await actor.resources.read_call(actor.key, message.target, message.body)
    turn = Turn(actor, method, arguments, found.id, first=False, replies=not message.reminder, resumed=True)
    return Unfinished(turn, message, entry)


async def _reminder_of(actor: StoredActor, message: ActorMessage, id_: str) -> Entry | None:
    """Return the reminder that a message runs for, unless it has been cancelled or replaced."""
    entry = await actor.get(message.reminder) if message.reminder else None
    return entry if entry is not None and read_reminder(entry.value).turn_id == id_ else None
