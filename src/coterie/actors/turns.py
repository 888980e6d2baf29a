"""A turn is one run of an actor's method."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

import msgspec

from coterie._core.effects.execution import Execution
from coterie._core.effects.journal import Journal
from coterie._core.effects.outages import is_cancelled, is_outage
from coterie._core.effects.steps import NoEffects, Step, called_without_effects
from coterie._core.ports.context import CURRENT, Call, Caller
from coterie._core.ports.store import Put
from coterie.errors import CoterieError, Diverged, InvalidArgument
from coterie.services.remote import stored_call

from .effects import Effects
from .intents import TurnIntent
from .records import ActorMessage, Interrupted, Reminder
from .spec import ActorMethod
from .stored import StoredActor

__all__ = ["Turn", "effects_of"]


_OTHER_KEYS = 8
"""What a turn's commit needs beside its effects: the state, the reply with its copy, and their checks."""


class Turn(msgspec.Struct, eq=False):
    """One run of a method. It is the `Scope` of the message, whose execution is made at the first step."""

    actor: StoredActor
    method: ActorMethod
    arguments: tuple[Any, ...]
    id: str
    """The same for all attempts at a message."""
    callers: tuple[str, ...] = ()
    """The labels of the turns that wait for this one, outermost first."""
    first: bool = True
    """Whether this is the first attempt, so that there are no records to look for."""
    replies: bool = False
    """Whether the reply is recorded."""
    digest: bytes = b""
    """Of the arguments, if the message has an idempotency key. Its reply is then kept for `replies_s`."""
    intent: TurnIntent | None = None
    effects: Effects | None = None
    execution: Execution | None = None
    caller: Caller | None = None
    """The execution that has sent the message."""
    copy: Put | None = None
    """The write that copies its reply into the caller's journal, which keeps it for as long as needed."""
    resumed: bool = False
    """Whether it finishes a message that an earlier turn has left unfinished."""
    instance: object = None
    """The object whose method it runs, for as long as the method is running."""
    changed: bool = False
    """Whether it has changed the state."""
    read: int | None = None
    """For observers: the version of the state that the answer is based on."""
    wrote: int = 0
    """For observers: the revision that saved its change of the state."""

    @property
    def label(self) -> str:
        """Its name for people, a space, and its id."""
        return f"{self.actor.name}.{self.method.name} {self.id}"

    @property
    def is_reminder(self) -> bool:
        """Whether it runs for a reminder, which has no caller to take an error."""
        return self.intent is not None and not self.replies

    @property
    def has_effects(self) -> bool:
        """Whether it may have changed something outside its actor."""
        return self.execution is not None and self.execution.may_have_acted

    @property
    def refusal(self) -> NoEffects | None:
        """Its scope, if it may only read."""
        if self.method.reentrant:
            return NoEffects(
                f"{self.method.spec.target} is @reentrant, so it may only read", "remove @reentrant"
            )
        if self.caller is not None and not self.caller.prefix:
            return called_without_effects(self.method.spec.target)
        return None

    def changes(self, writes: Mapping[str, object]) -> bool:
        """Return whether it has changed anything, if it saves `writes`.

        Deleting its own records does not count.
        """
        if self.actor.resources.spec.repeatable and not self.first:
            return True  # Nothing says what an earlier attempt has done.
        own, steps = (self.actor.unfinished_key, self._cleanup_key), self.actor.resources.spec.keys.steps
        return self.has_effects or any(key not in own and not key.startswith(steps) for key in writes)

    def prepare_intent(self, here: Call) -> None:
        """Create the intent of a call or a reminder, before the method can change its arguments."""
        effects = self.effects
        reminder = effects.check.key if effects and effects.check else ""
        if self.intent is None and (self.replies or reminder):
            spec, now = self.method.spec, self.actor.resources.loop.time()
            target, body = stored_call(spec, self.arguments)
            timeout_s = (here.deadline or now) - now
            message = ActorMessage(
                target, body, self.digest, here.principal, timeout_s, reminder, self.caller
            )
            self.intent = TurnIntent(self.actor, message)

    def clean_up(self) -> None:
        """Let the commit of this turn delete its intent and its journal, if the Store may have them.

        If the pages are too many or not all known, it sets a reminder to delete them.
        """
        if self.intent is not None and self.intent.sent:
            self.intent.finish(self.open_effects())
        if self.execution is not None and (keys := sorted(self.execution.pages.keys)):
            effects, actor = self.open_effects(), self.actor
            room = actor.resources.limits.max_commit_keys - _OTHER_KEYS - len(effects.writes)
            if len(keys) <= room and not self.execution.in_doubt:
                effects.writes.update(dict.fromkeys(keys))
            else:
                effects.set_reminder(self._cleanup_key, Reminder.of_cleanup(actor.key, self.id))

    @property
    def _cleanup_key(self) -> str:
        return self.actor.resources.spec.keys.cleanup(self.actor.key, self.id)

    def open_effects(self) -> Effects:
        """Return its effects. Most turns have none, so they are made at the first use."""
        if self.effects is None:
            self.effects = Effects(self.actor, self.id)
        return self.effects

    def scope(self) -> Execution | Step | None:
        """Return what records the next step."""
        return self.refusal or self.open(new=True).scope()

    def forked(self, task: asyncio.Future[Any]) -> None:
        """Note that the method has created a task."""
        self.open(new=True).forked(task)

    def open(self, *, new: bool) -> Execution:
        """Return its execution. Only a turn that is resumed can find pages, since the intent comes first."""
        if self.execution is None:
            resources = self.actor.resources
            prefix, owner = resources.spec.keys.journal(self.id), self.actor.partition.owner
            self.execution = Execution(
                Journal(
                    resources.store,
                    prefix,
                    owner=owner,
                    payload_hook=resources.payload_hook,
                    on_doubt=owner.doubt,
                ),
                prefix,
                new=new,
                repeatable=resources.spec.repeatable or not (self.replies or self.is_stored),
                before_effect=self._record,
            )
        return self.execution

    @property
    def is_stored(self) -> bool:
        """Whether it runs for an entry of the Store: a reminder, or an unfinished message."""
        return self.resumed or (self.effects is not None and self.effects.check is not None)

    async def _record(self) -> None:
        if self.intent is not None and not self.intent.recorded:
            now = await self.actor.resources.clock.now()
            if self.open(new=True).is_stopped:  # The turn has ended meanwhile, as one without effects.
                raise Interrupted(f"{self.actor.name} has given up this attempt at its message")
            await self.intent.record(self.id, now)

    async def conclude(self, error: BaseException) -> tuple[BaseException, bool]:
        """Return why the method has failed, and whether the turn must be finished by a later attempt."""
        execution, intent = self.execution, self.intent
        if intent is not None:
            intent.is_ending = False  # What it has returned may have been refused.
        if execution is None:
            return error, False
        is_reply = isinstance(error, Exception) and not self.is_reminder and not execution.is_stopped
        is_declared = is_reply and self.actor.resources.errors.find(error)
        if is_declared or (is_reply and not is_outage(error)):
            try:
                await execution.end(error)
            except CoterieError as refused:
                if isinstance(refused, Diverged) and not is_declared:
                    execution.blame(error)  # An earlier attempt has got further, so the error may pass.
                else:
                    error = refused
            else:
                return error, False
        error = execution.cause_of(error)
        if intent is None or not intent.sent:
            return error, False
        if is_cancelled() or not intent.recorded:
            return error, True
        await execution.trim()
        return error, execution.has_effects


def effects_of(instance: object) -> Effects:
    """Return the effects of the turn that `instance` is running; raise `InvalidArgument` if there is none."""
    turn = getattr(CURRENT.get(None), "work", None)
    if not isinstance(turn, Turn) or turn.instance is not instance:
        raise InvalidArgument(
            f"{type(instance).__name__} can do this only while it handles a message",
            hint="not in a @reentrant method, in on_passivate, or in a task that outlives the method",
        )
    return turn.open_effects()
