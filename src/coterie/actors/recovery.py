"""Finds and finishes a message that was interrupted after a side effect. `intents` stores such messages."""

import asyncio
import shlex
from collections.abc import Awaitable, Callable

from coterie import Principal
from coterie._core.effects.supervisor import Again, Done, Failed
from coterie._core.kernel.remote_methods import method_in
from coterie._core.ports.store import Check, Commit, Entry, Put
from coterie.errors import Outcome, Parked, Unavailable

from .effects import Effects
from .intents import TurnIntent, commit_intent
from .records import UNFINISHED, ActorMessage, encode, read_message, read_reminder
from .stored import StoredActor
from .turns import Turn

_BRIEF_OUTAGE_S = 1.0
"""Callers wait out an outage of an unfinished message this long. A timeout would cost them an attempt."""


class Unfinished:
    """A message that was interrupted after a side effect, and the turn that will finish it."""

    def __init__(self, turn: Turn, message: ActorMessage) -> None:
        self.turn: Turn = turn
        self.intent: TurnIntent = TurnIntent(turn.actor, message, recorded=True)
        self._message = message
        turn.digest = message.digest
        turn.caller = message.caller
        turn.intent = self.intent

    async def attempt(self, run: Callable[[Turn, Principal | None, float], Awaitable[None]]) -> None:
        """Run the message once with `run`. If that fails, store the time of the retry, or park the message.

        The turn must hold the actor's lock.
        """
        turn = self.turn
        message = self._message
        resources = turn.actor.resources
        after = None
        timeout_s = max(message.timeout_s, resources.spec.reminder_timeout_s)

        async def work() -> None:
            resources.count("resumed")
            # Read the reminder only now, because `on_activate` may have set it again.
            reminder = await _reminder_of(turn.actor, message, turn.id)
            if reminder is not None:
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
            after = verdict
            await asyncio.sleep(verdict.pause_s)
        if not isinstance(verdict, Done) and not self.intent.is_ending:
            await _store_failure(turn, verdict)


async def count_failure(turn: Turn, error: BaseException) -> None:
    """Record that a turn's first attempt has failed after a side effect.

    The turn must still hold the actor's lock.
    """
    resources = turn.actor.resources
    verdict = await resources.runtime.supervisor.judge(turn.open(new=True), error, resources.spec.retry)
    await _store_failure(turn, verdict)


async def _store_failure(turn: Turn, verdict: Again | Failed) -> None:
    """Write into the record of an unfinished message when it runs again, or that it is parked."""
    actor = turn.actor
    resources = turn.actor.resources
    resources.report_failure(f"{actor.name}.{turn.method.name}", verdict)
    entry = await actor.get(actor.unfinished_key)
    if entry is not None:
        record = read_reminder(entry.value).after(verdict, resources.clock.time())
        put = Put(entry.key, encode(record))
        await commit_intent(actor, Commit((put,), (), (Check(entry.key, entry.version),)))


async def find_unfinished(actor: StoredActor, entry: Entry | None, waiting_id: str) -> Unfinished | None:
    """Return the actor's unfinished message from its intent `entry`, or None if there is no entry.

    Raises `Parked` if the message is parked, and `Unavailable` if it waits for a lasting outage. `waiting_id`
    is the id of the message that gets this error.
    """
    if entry is None:
        actor.partition.unfinished.discard(actor.key)
        return None
    found = read_reminder(entry.value)
    outcome = Outcome.UNKNOWN if waiting_id == found.id else Outcome.NOT_APPLIED
    now = actor.resources.clock.time()
    if found.stall is not None and found.stall.since + _BRIEF_OUTAGE_S < now < found.retry_at:
        waiting = f"{actor.name} cannot finish a message, because it waits for {found.stall.waits_for}"
        raise Unavailable(waiting, outcome=outcome)
    if found.parked:
        words = (actor.resources.spec.name, actor.key, UNFINISHED)
        raise Parked(
            f"{actor.name} is parked: its message {method_in(found.target)} has had effects, "
            f"and cannot be finished ({found.error.partition(':')[0]})",  # The rest is for operators.
            hint=f"correct the cause, and run `coterie actors resume-reminder TARGET {shlex.join(words)}`; "
            "`cancel-reminder` ends the message instead",
            outcome=outcome,
        )
    message = read_message(actor.resources.payload_hook.decode(found.body))
    method, arguments = await actor.resources.read_call(actor.key, message.target, message.body)
    turn = Turn(
        actor,
        method,
        arguments,
        found.id,
        is_first_attempt=False,
        stores_reply=not message.reminder,
        resumed=True,
    )
    return Unfinished(turn, message)


async def _reminder_of(actor: StoredActor, message: ActorMessage, id_: str) -> Entry | None:
    """Return the reminder that triggered `message`, unless it has been cancelled or replaced."""
    if not message.reminder:
        return None
    entry = await actor.get(message.reminder)
    if entry is None or read_reminder(entry.value).turn_id != id_:
        return None
    return entry
