"""A turn is one run of an actor's method."""

from __future__ import annotations

from typing import Any

import msgspec

from ...errors import InvalidArgument
from ...kernel import Execution, Journal, Step
from ...ports.context import CURRENT, Call
from .effects import Effects
from .intents import Intent
from .records import Message, derived_id
from .spec import Method
from .stored import StoredActor

__all__ = ["Turn", "effects_of"]


class Turn(msgspec.Struct, eq=False, gc=False):
    """One run of a method. It is the message's `Execution`, whose journal is opened at the first step."""

    actor: StoredActor
    method: Method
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
    intent: Intent | None = None
    effects: Effects | None = None
    execution: Execution | None = None
    calls: dict[str, int] | None = None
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
    def must_record(self) -> bool:
        """Whether `record` has anything to do."""
        return self.instance is not None and self.intent is not None and not self.intent.recorded

    def prepare_intent(self, here: Call) -> None:
        """Give a call or a reminder its intent. Call it first: the method may change its arguments."""
        effects = self.effects
        reminder = effects.check.key if effects and effects.check and not effects.abandoned else ""
        if self.intent is None and (self.replies or reminder):
            spec, now = self.method.spec, self.actor.resources.loop.time()
            target, body = spec.encode_call((), spec.given(self.arguments))
            timeout_s = (here.deadline or now) - now
            message = Message(target, body, self.digest, here.principal, timeout_s, reminder)
            self.intent = Intent(self.actor, message)

    def finish_intent(self) -> None:
        """If the Store may have its intent, let the commit of this turn delete it."""
        if self.intent is not None and self.intent.sent:
            self.intent.finish(self.open_effects())

    def open_effects(self) -> Effects:
        """Return its effects. Most turns have none, so they are made at the first use."""
        if self.effects is None:
            self.effects = Effects(self.actor, self.id)
        return self.effects

    async def record(self) -> None:
        """Make sure that this turn will be finished. Call it before changing anything outside the actor."""
        if self.must_record and self.intent is not None:
            await self.intent.record(self.id)

    async def step(self, name: str) -> Step:
        """Return the next step."""
        await self.record()
        return await self._open().step(name)

    def key(self, target: str) -> str:
        """Return the idempotency key for the next call to `target`.

        Calls are counted by target, so their order may differ in the next attempt, as that of a set does.
        """
        calls = self.calls = self.calls or {}
        calls[target] = calls.get(target, 0) + 1
        return derived_id(self.id, target, calls[target])

    async def skipped_steps(self) -> bool:
        """Return whether a resumed turn has left out a step that an earlier attempt has committed."""
        return await self._open().has_later_steps()

    def _open(self) -> Execution:
        if self.execution is None:
            actor, resources = self.actor, self.actor.resources
            journal = Journal(
                resources.store,
                f"{resources.spec.keys.steps}{self.id}/",
                owner=actor.partition.owner,
                lease=resources.long_retention.lease,
                new=self.first,
                payloads=resources.runtime.results,
            )
            self.execution = Execution(journal)
        return self.execution


def effects_of(instance: object) -> Effects:
    """Return the effects of the turn that `instance` is running; raise `InvalidArgument` if there is none."""
    turn = getattr(CURRENT.get(None), "execution", None)
    if not isinstance(turn, Turn) or turn.instance is not instance:
        raise InvalidArgument(
            f"{type(instance).__name__} can do this only while it handles a message",
            hint="not in a @reentrant method, in on_passivate, or in a task that outlives the method",
        )
    return turn.open_effects()
