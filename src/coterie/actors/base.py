"""The base class of an application's actors."""

from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Any, ClassVar, Self

from coterie._core.ranges import in_seconds
from coterie.errors import InvalidArgument
from coterie.events import Topic

from .turns import effects_of


class Actor[S]:
    """An object with a key and durable state, which handles one message at a time.

    A message is a call of a public method. When the method returns, a single commit saves the state, the
    reply, the reminders and the emitted events. If the method raises, none of these changes take effect. If a
    message is interrupted after it has changed something outside the actor, the actor finishes that message
    before it handles any other.

    Source: Bernstein et al., "Orleans: Distributed Virtual Actors for Programmability and Scalability", 2014.
    """

    __coterie_actor__: ClassVar[bool] = True

    key: str
    """The key that identifies this actor among the actors of its type."""
    state: S
    """The actor's durable state, which you may mutate in place or assign to.

    A new actor starts with `S()`. No other attribute is saved.
    """

    def for_key(self, key: str) -> Self:
        """On a client, return a reference to the actor with this key (1 to 200 printable bytes)."""
        raise InvalidArgument(
            "for_key must be called on a client, not on the actor",
            hint=f"use client(app, {type(self).__name__}).for_key(key)",
        )

    async def on_activate(self) -> None:
        """Override this to run code after the state is loaded. An exception fails the waiting call."""

    async def on_passivate(self) -> None:
        """Override this to release resources when the actor leaves memory.

        The hook has 5 seconds to finish. Its changes are not saved, and it does not run after a crash.
        """

    def remind[*Ts](
        self,
        method: Callable[[*Ts], Awaitable[object]],
        *args: *Ts,
        after_s: float | timedelta,
        every_s: float | timedelta | None = None,
        name: str = "",
    ) -> None:
        """Call a method of this actor after `after_s` seconds, and then every `every_s` if that is given.

        A reminder survives passivation and crashes, and is retried if it fails. Setting the same reminder
        again replaces it.

        Args:
            method: A method of this actor, such as `self.expire`.
            *args: Its arguments.
            after_s: Seconds until the first call.
            every_s: Seconds between later calls. None means that there is only one.
            name: Tells several reminders for one method apart.
        """
        after_s = in_seconds(after_s)
        every_s = in_seconds(every_s)
        effects_of(self).remind(_name_of(self, method), name, args, after_s, every_s)

    def cancel_reminder(self, method: Callable[..., Awaitable[object]], *, name: str = "") -> None:
        """Cancel a reminder, if it is set."""
        effects_of(self).cancel_reminder(_name_of(self, method), name)

    def start_timer[*Ts](
        self,
        method: Callable[[*Ts], Awaitable[object]],
        *args: *Ts,
        after_s: float | timedelta,
        every_s: float | timedelta | None = None,
    ) -> None:
        """Like `remind`, but in memory: a timer needs no write, is not retried, and stops at passivation."""
        after_s = in_seconds(after_s)
        every_s = in_seconds(every_s)
        effects_of(self).start_timer(_name_of(self, method), args, after_s, every_s)

    def cancel_timer(self, method: Callable[..., Awaitable[object]]) -> None:
        """Cancel the timer of a method, if there is one."""
        effects_of(self).cancel_timer(_name_of(self, method))

    def emit[E](self, topic: Topic[E], event: E) -> None:
        """Publish `event` in this message's commit, so if and only if the message takes effect."""
        effects_of(self).emit(topic, event)

    def delete_state(self) -> None:
        """Reset `state` to its initial value and delete the stored entry. Reminders stay until cancelled."""
        self.state = effects_of(self).delete_state()


def _name_of(actor: Actor[Any], method: Callable[..., object]) -> str:
    """Return the name of a reminder's or timer's method, which must be bound to `actor`."""
    if getattr(method, "__self__", None) is not actor:
        raise InvalidArgument(
            f"a reminder or a timer must call a method of its own actor, got {method!r}",
            hint="pass `self.method` without calling it, and then its arguments",
        )
    return method.__name__


def reentrant[F: Callable[..., object]](method: F) -> F:
    """Let a read-only method of an actor run while the actor is busy, even as part of a call cycle.

    The method sees the last saved state. If it changes the state, the call raises `InvalidArgument`.
    """
    method.__coterie_reentrant__ = True  # type: ignore[attr-defined]
    return method


def group_commit[F: Callable[..., object]](method: F) -> F:
    """Let a method of an actor begin while earlier changes are being saved, so that a burst shares commits.

    Without it, each message waits for the commit of the previous one. The caller gets its reply only after
    the commit either way. The method may see state that a crash will undo, so it must keep that state to
    itself: it may set reminders and emit events, but any other effect, and any call of a service or an
    actor, raises `InvalidArgument`.
    """
    method.__coterie_group_commit__ = True  # type: ignore[attr-defined]
    return method
