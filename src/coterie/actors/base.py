"""`Actor`: the base class of a program's actors."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, ClassVar, Generic, Self, TypeVar, TypeVarTuple

from coterie.errors import InvalidArgument
from coterie.events import Topic

from .turns import effects_of

__all__ = ["Actor", "reentrant"]

E = TypeVar("E")
F = TypeVar("F", bound=Callable[..., Any])
S = TypeVar("S")
Ts = TypeVarTuple("Ts")


class Actor(Generic[S]):
    """An object with a key and durable state, which handles one message at a time.

    A message is a call of a public method. When the method returns, one commit saves the state, the reply,
    the reminders and the emitted events. If it raises, none of its changes to these take effect. A message
    that is interrupted after it has changed something outside the actor is finished before any other.

    Source: Bernstein et al., "Orleans: Distributed Virtual Actors for Programmability and Scalability", 2014.
    """

    __coterie_actor__: ClassVar[bool] = True

    key: str
    """Identifies the actor among those of its type."""
    state: S
    """Change it in place or assign to it. A new actor starts with `S()`. No other attribute is saved."""

    def for_key(self, key: str) -> Self:
        """On a client: return a reference to the actor with this key, 1 to 200 bytes of printable text."""
        raise InvalidArgument(
            "for_key is a method of clients", hint=f"use client(app, {type(self).__name__}).for_key(key)"
        )

    async def on_activate(self) -> None:
        """Override this to run code after the state is loaded. If it raises, so does the waiting call."""

    async def on_passivate(self) -> None:
        """Override this to release resources, within 5 seconds. It saves nothing, and a crash skips it."""

    def remind(
        self,
        method: Callable[[*Ts], Awaitable[object]],
        *args: *Ts,
        after_s: float,
        every_s: float | None = None,
        name: str = "",
    ) -> None:
        """Call a method of this actor after `after_s` seconds, and then every `every_s` if that is given.

        A reminder survives passivation and crashes, and is retried until it succeeds. Setting it again
        replaces it. To keep several reminders for one method, give each a `name`.
        """
        effects_of(self).remind(_name_of(self, method), name, args, after_s, every_s)

    def cancel_reminder(self, method: Callable[..., Awaitable[object]], *, name: str = "") -> None:
        """Cancel a reminder, if it is set."""
        effects_of(self).cancel_reminder(_name_of(self, method), name)

    def start_timer(
        self,
        method: Callable[[*Ts], Awaitable[object]],
        *args: *Ts,
        after_s: float,
        every_s: float | None = None,
    ) -> None:
        """Like `remind`, but in memory: a timer costs no write, is not retried, and ends at passivation."""
        effects_of(self).start_timer(_name_of(self, method), args, after_s, every_s)

    def cancel_timer(self, method: Callable[..., Awaitable[object]]) -> None:
        """Cancel the timer of a method, if there is one."""
        effects_of(self).cancel_timer(_name_of(self, method))

    def emit(self, topic: Topic[E], event: E) -> None:
        """Publish `event` in the commit that saves this message: exactly if the message takes effect."""
        effects_of(self).emit(topic, event)

    def delete_state(self) -> None:
        """Reset `state` to that of a new actor, and delete its entry. Reminders stay until cancelled."""
        self.state = effects_of(self).delete_state()


def _name_of(actor: Actor[Any], method: Callable[..., object]) -> str:
    """Return the name of the method of a reminder or a timer."""
    if getattr(method, "__self__", None) is not actor:
        raise InvalidArgument(
            f"a reminder or a timer needs a method of its own actor, not {method!r}",
            hint="pass `self.method` without calling it, and then its arguments",
        )
    return method.__name__


def reentrant(method: F) -> F:
    """Let a read-only method of an actor run while the actor is busy, even as part of a call cycle.

    The method sees the last saved state. If it changes the state, the call raises `InvalidArgument`.
    """
    method.__coterie_reentrant__ = True  # type: ignore[attr-defined]
    return method
