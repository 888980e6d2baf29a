"""A turn is one run of an actor's method."""

import asyncio
from collections.abc import Mapping

import msgspec

from coterie._core.effects.execution import Execution
from coterie._core.effects.journal import Journal
from coterie._core.effects.outages import is_cancelled, is_outage
from coterie._core.effects.steps import NoEffects, Step, called_without_effects
from coterie._core.ports.context import CURRENT, Call, Caller
from coterie._core.ports.store import Put
from coterie.errors import CoterieError, Diverged, InvalidArgument
from coterie.services.calling.remote import stored_call

from .effects import Effects
from .intents import TurnIntent
from .records import ActorMessage, Interrupted, Reminder
from .spec import ActorMethod
from .stored import StoredActor

_RESERVED_KEYS = 8
"""Keys reserved in a turn's commit for the state, the reply, the reply's copy, and the checks."""


class Turn(msgspec.Struct, eq=False):
    """One run of an actor's method, for a call, a reminder, a timer or a hook.

    A turn is the `Scope` in which the method's operations are journaled. Most methods have none, so the
    `Execution` with the journal is created on first use.
    """

    actor: StoredActor
    method: ActorMethod
    arguments: tuple[object, ...]
    id: str
    """The id of the message. All attempts of a message have the same id."""
    callers: tuple[str, ...] = ()
    """The labels of the turns that wait for this one, outermost first."""
    is_first_attempt: bool = True
    """Whether this is certainly the message's first attempt, so that no reply can be stored yet."""
    stores_reply: bool = False
    """Whether the reply may be stored, so that a duplicate of the message gets the same reply."""
    digest: bytes = b""
    """A hash of the arguments, if the caller chose an idempotency key.

    The reply is then kept for `replies_s`.
    """
    intent: TurnIntent | None = None
    effects: Effects | None = None
    execution: Execution | None = None
    caller: Caller | None = None
    """Locates the journal of the task, handler or actor that sent the message, if any."""
    reply_copy: Put | None = None
    """The write that copies the reply into the caller's journal, where it lasts as long as the caller."""
    resumed: bool = False
    """Whether this turn finishes a message that an earlier turn has left unfinished."""
    instance: object = None
    """The `Actor` object while the method is running, and None otherwise."""
    changed: bool = False
    """Whether this turn has changed the actor's state."""
    read: int | None = None
    """The version of the state on which the reply is based. Only observers, such as checkers, use it."""
    wrote: int = 0
    """The Store revision that saved this turn's change of the state, or 0. Only observers use it."""

    @property
    def label(self) -> str:
        """The turn's name in deadlock detection, such as `Cart[ann].add <message id>`."""
        return f"{self.actor.name}.{self.method.name} {self.id}"

    @property
    def is_reminder(self) -> bool:
        """Whether this turn runs a reminder, so that no caller would receive an error."""
        return self.intent is not None and not self.stores_reply

    @property
    def has_effects(self) -> bool:
        """Whether this turn may have changed something outside its actor."""
        return self.execution is not None and self.execution.may_have_acted

    @property
    def read_only_scope(self) -> NoEffects | None:
        """A scope that rejects all side effects if this turn may only read, and None otherwise."""
        if self.method.reentrant:
            return NoEffects(
                f"{self.method.spec.target} is @reentrant, so it may only read", "remove @reentrant"
            )
        if self.caller is not None and not self.caller.prefix:
            return called_without_effects(self.method.spec.target)
        return None

    def changes(self, writes: Mapping[str, object]) -> bool:
        """Return whether this turn has side effects, or `writes` change more than its intent and journal."""
        if self.actor.resources.spec.repeatable and not self.is_first_attempt:
            return True  # Without a journal, the effects of an earlier attempt are unknown.
        own = (self.actor.unfinished_key, self._cleanup_key)
        steps = self.actor.resources.spec._keys.steps
        return self.has_effects or any(key not in own and not key.startswith(steps) for key in writes)

    def prepare_intent(self, here: Call) -> None:
        """Copy the message for crash recovery, before the method can mutate its arguments. No I/O."""
        effects = self.effects
        reminder = effects.check.key if effects and effects.check else ""
        if self.intent is None and (self.stores_reply or reminder):
            spec = self.method.spec
            now = self.actor.resources.loop.time()
            target, body = stored_call(spec, self.arguments)
            timeout_s = (here.deadline or now) - now
            message = ActorMessage(
                target, body, self.digest, here.principal, timeout_s, reminder, self.caller
            )
            self.intent = TurnIntent(self.actor, message)

    def clean_up(self) -> None:
        """Make this turn's commit delete its intent and its journal, if the Store may have them.

        If the journal's keys do not fit in the commit, or are not all known, a reminder deletes them later.
        """
        if self.intent is not None and self.intent.sent:
            self.intent.finish(self.open_effects())
        if self.execution is None:
            return
        keys = sorted(self.execution.pages.keys)
        if keys:
            effects = self.open_effects()
            actor = self.actor
            room = actor.resources.limits.max_commit_keys - _RESERVED_KEYS - len(effects.writes)
            if len(keys) <= room and not self.execution.in_doubt:
                effects.writes.update(dict.fromkeys(keys))
            else:
                effects.set_reminder(self._cleanup_key, Reminder.of_cleanup(actor.key, self.id))

    @property
    def _cleanup_key(self) -> str:
        return self.actor.resources.spec._keys.cleanup(self.actor.key, self.id)

    def open_effects(self) -> Effects:
        """Return the buffer for this turn's reminders, timers and events. It is created on first use."""
        if self.effects is None:
            self.effects = Effects(self.actor, self.id)
        return self.effects

    def scope(self) -> Execution | Step | None:
        """Return the scope that journals the method's next operation, or one that rejects its effects."""
        read_only = self.read_only_scope
        if read_only is not None:
            return read_only
        if self.method.group_commit:
            return NoEffects(
                f"{self.method.spec.target} has @group_commit, so it can neither make calls nor have effects "
                "outside its actor",
                "remove @group_commit, or use self.emit or self.remind",
                may_call=False,
            )
        return self.open(new=True).scope()

    def forked(self, task: asyncio.Future[object]) -> None:
        """Register an asyncio task that the method has created with the turn's execution."""
        self.open(new=True).forked(task)

    def open(self, *, new: bool) -> Execution:
        """Return the `Execution` that journals this turn, and create it on first use.

        `new` says that no earlier attempt can have left a journal in the Store.
        """
        if self.execution is None:
            resources = self.actor.resources
            prefix = resources.spec._keys.journal(self.id)
            owner = self.actor.partition.owner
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
                repeatable=resources.spec.repeatable or not (self.stores_reply or self.is_stored),
                before_effect=self._record_intent,
            )
        return self.execution

    @property
    def is_stored(self) -> bool:
        """Whether this turn runs a stored call: a reminder, or an unfinished message."""
        return self.resumed or (self.effects is not None and self.effects.check is not None)

    async def _record_intent(self) -> None:
        if self.intent is not None and not self.intent.recorded:
            now = await self.actor.resources.clock.now()
            if self.open(new=True).is_stopped:  # The turn has ended meanwhile, as one without effects.
                raise Interrupted(
                    f"{self.actor.name} was interrupted, so this attempt at its message can no longer "
                    "change anything"
                )
            await self.intent.record(self.id, now)

    async def conclude(self, error: BaseException) -> tuple[BaseException, bool]:
        """Return why the method has failed, and whether the turn must be finished by a later attempt."""
        execution = self.execution
        intent = self.intent
        if intent is not None:
            intent.is_ending = False  # The method may have returned, and its state been rejected.
        if execution is None:
            return error, False
        is_reply = isinstance(error, Exception) and not self.is_reminder and not execution.is_stopped
        is_declared = is_reply and self.actor.resources.errors.find(error)
        if is_declared or (is_reply and not is_outage(error)):
            try:
                await execution.end(error)
            except CoterieError as refused:
                if isinstance(refused, Diverged) and not is_declared:
                    execution.blame(error)  # An earlier attempt got further, so the error may be transient.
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
            f"{type(instance).__name__} can call this method only while it handles a message",
            hint="do not call it in a @reentrant method, in on_passivate, or in a task that outlives the "
            "method",
        )
    return turn.open_effects()
