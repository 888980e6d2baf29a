"""A turn is one run of an actor's method. It collects the effects that are saved with the state."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from ...calls.services.remote import with_defaults
from ...errors import InvalidArgument
from ...kernel import Execution, Journal, Step
from ...ports.codec import UNREADABLE
from ...ports.context import CURRENT, save_session
from ...ports.store import Check
from .records import Reminder, derived_id, encode

if TYPE_CHECKING:
    from ...state.strong.transactions import Publishable
    from .activation import Activation
    from .recovery import Intent
    from .spec import Method

__all__ = ["Effects", "Timer", "Turn", "effects_of"]

_MIN_PERIOD_S = 0.01


class Timer(NamedTuple):
    """A future call that is kept in memory only."""

    method: Method
    arguments: tuple[Any, ...]
    after_s: float
    every_s: float | None
    seen: str


class Turn(msgspec.Struct, eq=False, gc=False):
    """One run of a method. It is the message's `Execution`, whose journal is opened at the first step."""

    activation: Activation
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
    running: bool = False
    changed: bool = False
    """Whether it has changed the state."""
    read: int | None = None
    """For observers: the version of the state that the answer is based on."""
    wrote: int = 0
    """For observers: the revision that saved its change of the state."""

    @property
    def label(self) -> str:
        """Its name for people, a space, and its id."""
        return f"{self.activation.name}.{self.method.name} {self.id}"

    @property
    def must_record(self) -> bool:
        """Whether `record` has anything to do."""
        return self.running and self.intent is not None and not self.intent.recorded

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
            activation, host = self.activation, self.activation.host
            journal = Journal(
                host.store,
                f"{host.spec.keys.steps}{self.id}/",
                owner=activation.partition.owner,
                lease=host.long_retention.lease,
                new=self.first,
                payloads=host.runtime.results,
            )
            self.execution = Execution(journal)
        return self.execution


class Effects:
    """What a turn does besides changing the state. `Actor` documents the methods."""

    def __init__(self, activation: Activation, id_: str) -> None:
        self.writes: dict[str, bytes | None] = {}
        """By key in the Store. None deletes the entry."""
        self.check: Check | None = None
        """The reminder that the turn runs for."""
        self.abandoned: bool = False
        """See `Reminder.abandoned`."""
        self.due: dict[str, float] = {}
        self.timers: dict[str, Timer | None] = {}
        self.on_commit: list[Callable[[], None]] = []
        self.initial: bytes | None = None
        """After `delete_state`: the state that needs no entry."""
        self._activation = activation
        self._spec = activation.host.spec
        self._id = id_

    def remind(
        self, function: object, name: str, args: tuple[Any, ...], after_s: float, every_s: float | None
    ) -> None:
        _check_times(after_s, every_s)
        activation, method = self._activation, self._method(function)
        target, body = method.spec.encode_call(args, {})
        target = with_defaults(target, args) if "#" in target else target  # Only objects have fields.
        try:
            activation.host.decoder(target)(body)
        except UNREADABLE as error:
            raise method.spec.bad_argument(target, str(error)) from error
        key, due = self._key(method, name), activation.host.clock.time() + after_s
        id_ = derived_id(self._id, key)
        self.set_reminder(
            key,
            Reminder(id_, activation.path, target, activation.seal(body), due, every_s, seen=save_session()),
        )

    def set_reminder(self, key: str, reminder: Reminder) -> None:
        self.writes[key], self.due[key] = encode(reminder), reminder.due

    def cancel_reminder(self, function: object, name: str) -> None:
        self.writes[self._key(self._method(function), name)] = None

    def start_timer(
        self, function: object, args: tuple[Any, ...], after_s: float, every_s: float | None
    ) -> None:
        _check_times(after_s, every_s)
        method = self._method(function)
        self.timers[method.name] = Timer(method, args, after_s, every_s, save_session())

    def cancel_timer(self, function: object) -> None:
        self.timers[self._method(function).name] = None

    def emit(self, topic: Publishable[Any], event: object) -> None:
        put, committed = topic.staged(event, 0.0, None, ())
        self.writes[put.key] = put.value
        self.on_commit.append(committed)

    def delete_state(self) -> Any:
        state = self._spec.states.type()
        self.initial = self._spec.states.codec.encode(state)
        return state

    def _key(self, method: Method, name: str) -> str:
        return self._spec.keys.reminder(self._activation.path, f"{method.name}:{name}".removesuffix(":"))

    def _method(self, function: Any) -> Method:
        if getattr(function, "__self__", None) is not self._activation.actor:
            raise InvalidArgument(
                f"a reminder or a timer needs a method of its own actor, not {function!r}",
                hint="pass `self.method` without calling it, and then its arguments",
            )
        method = self._spec.method(function.__name__)
        if method.reentrant:
            raise InvalidArgument(
                f"{method.spec.target} is @reentrant, so it cannot be a reminder or a timer"
            )
        return method


def effects_of(actor: object) -> Effects:
    """Return the effects of the turn that `actor` is running; raise `InvalidArgument` if there is none."""
    turn = getattr(CURRENT.get(None), "execution", None)
    if not isinstance(turn, Turn) or not turn.running or turn.activation.actor is not actor:
        raise InvalidArgument(
            f"{type(actor).__name__} can do this only while it handles a message",
            hint="not in a @reentrant method, in on_passivate, or in a task that outlives the method",
        )
    if turn.effects is None:
        turn.effects = Effects(turn.activation, turn.id)
    return turn.effects


def _check_times(after_s: object, every_s: object) -> None:
    if not isinstance(after_s, int | float) or not 0 <= after_s < math.inf:
        raise InvalidArgument(f"after_s must be 0 or more seconds, not {after_s!r}")
    if every_s is not None and not (isinstance(every_s, int | float) and _MIN_PERIOD_S <= every_s < math.inf):
        raise InvalidArgument(f"every_s must be at least {_MIN_PERIOD_S} seconds, not {every_s!r}")
