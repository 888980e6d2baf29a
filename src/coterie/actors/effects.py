"""`Effects`: the reminders, timers and events of a turn, which are saved with the state."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

from msgspec.structs import replace

from coterie._core.codec.hooks import UNREADABLE
from coterie._core.ports.store import Check, Entry
from coterie._core.ranges import checked_delay
from coterie.errors import InvalidArgument
from coterie.events import Topic
from coterie.events.topic import EventWrite
from coterie.services.calling.remote import stored_call

from .records import Reminder, derived_id, encode, read_reminder
from .spec import ActorMethod
from .stored import StoredActor

_MIN_PERIOD_S = 0.01


class ActorTimer(NamedTuple):
    """A future call that is kept in memory only."""

    method: ActorMethod
    arguments: tuple[object, ...]
    after_s: float
    every_s: float | None


class Effects:
    """Buffers the reminders, timers and events of one turn until its commit.

    `Actor` documents the methods.
    """

    def __init__(self, actor: StoredActor, id_: str) -> None:
        self.writes: dict[str, bytes | None] = {}
        """The values to commit, by their keys in the Store. None deletes the entry."""
        self.check: Check | None = None
        """If the turn runs a reminder: the commit's condition that the stored reminder is unchanged."""
        self.due: dict[str, float] = {}
        self.timers: dict[str, ActorTimer | None] = {}
        self.on_commit: list[Callable[[], None]] = []
        self.initial: bytes | None = None
        """The encoded initial state, if the turn has called `delete_state`.

        The initial state is not stored.
        """
        self._actor = actor
        self._spec = actor.resources.spec
        self._id = id_
        self._boottime = actor.resources.runtime.ports.clock.boottime
        self._events: dict[str, EventWrite] = {}
        """The emitted events, by their placeholder keys in `writes`. `complete` fills in the real keys."""
        self._new_reminders: dict[str, Reminder] = {}
        """The reminders that the turn has set.

        They are timed by the local `boottime` clock until `complete`.
        """

    @classmethod
    def of_reminder(cls, actor: StoredActor, entry: Entry) -> Effects:
        """Return the effects that delete or advance the reminder in `entry`."""
        reminder = read_reminder(entry.value)
        body = actor.resources.payload_hook.decode(reminder.body)
        effects = cls(actor, reminder.turn_id)
        effects.check = Check(entry.key, entry.version)
        if reminder.every_s is None:
            effects.writes[entry.key] = None
        else:
            following = reminder.following(actor.resources.clock.time())
            effects.set_reminder(
                entry.key, replace(following, body=actor.resources.payload_hook.encode(body))
            )
        return effects

    def remind(
        self, method_name: str, name: str, args: tuple[object, ...], after_s: float, every_s: float | None
    ) -> None:
        after_s = checked_delay(after_s)
        _check_period(every_s)
        actor = self._actor
        method = self._method(method_name)
        target, body = stored_call(method.spec, args)
        try:
            actor.resources.decoder(target)(body)
        except UNREADABLE as error:
            raise method.spec.bad_argument(target, str(error)) from error
        key = self._key(method, name)
        due = self._boottime() + after_s
        id_ = derived_id(self._id, key)
        reminder = Reminder(id_, actor.key, target, actor.resources.payload_hook.encode(body), due, every_s)
        self.writes[key] = encode(reminder)
        self._new_reminders[key] = reminder

    async def complete(self) -> None:
        """Build the writes of the emitted events, and convert the reminders' due times to cluster time.

        Both may need I/O, so the synchronous `emit` and `remind` cannot do it themselves.
        """
        for placeholder, staged in tuple(self._events.items()):
            put, committed = await staged.write()
            del self.writes[placeholder], self._events[placeholder]
            self.writes[put.key] = put.value
            self.on_commit.append(committed)
        for key, reminder in self._new_reminders.items():
            if self.writes[key] is not None:
                due = await self._actor.resources.clock.after(0) + reminder.due - self._boottime()
                self.set_reminder(key, replace(reminder, due=due))

    def set_reminder(self, key: str, reminder: Reminder) -> None:
        self.writes[key] = encode(reminder)
        self.due[key] = reminder.due

    def cancel_reminder(self, method_name: str, name: str) -> None:
        self.writes[self._key(self._method(method_name), name)] = None

    def start_timer(
        self, method_name: str, args: tuple[object, ...], after_s: float, every_s: float | None
    ) -> None:
        after_s = checked_delay(after_s)
        _check_period(every_s)
        method = self._method(method_name)
        self.timers[method.name] = ActorTimer(method, args, after_s, every_s)

    def cancel_timer(self, method_name: str) -> None:
        self.timers[self._method(method_name).name] = None

    def emit(self, topic: Topic[Any], event: object) -> None:
        staged = topic._staged(event, 0.0, None, ())
        placeholder = f"event {len(self._events)}"
        self._events[placeholder] = staged
        self.writes[placeholder] = bytes(staged.size)

    def delete_state(self) -> Any:
        state = self._spec._states.type()
        self.initial = self._spec._states._codec.encode(state)
        return state

    def _key(self, method: ActorMethod, name: str) -> str:
        return self._spec._keys.reminder(self._actor.key, f"{method.name}:{name}".removesuffix(":"))

    def _method(self, name: str) -> ActorMethod:
        method = self._spec._method(name)
        if method.reentrant:
            raise InvalidArgument(
                f"{method.spec.target} is @reentrant, so it cannot be a reminder or a timer"
            )
        return method


def _check_period(every_s: object) -> None:
    if every_s is not None and not (
        isinstance(every_s, (int, float)) and _MIN_PERIOD_S <= every_s < math.inf
    ):
        raise InvalidArgument(f"every_s must be at least {_MIN_PERIOD_S} seconds, got {every_s!r}")
