"""What a program declares, by kind and by name. Pure data: a declaration knows no node."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from typing import Any, Protocol, TypeVar, runtime_checkable

from ..errors import InvalidConfiguration
from ..ports.annotations import signature_of
from ..ports.codec import PLAIN_PAYLOADS, PayloadHook
from ..ports.context import RunInfo
from .operations import Authorize, Observer
from coterie.access.rules import Action, Grant, Role, Rule, Who, allow
from coterie.replicated.merged.session import Session, open_session
from .synchronous import Presence, Synchronous, is_async

__all__ = ["Declarations", "Startable", "Started", "checked_function", "checked_name"]

_NAME = re.compile(r"[A-Za-z][A-Za-z0-9_-]{0,63}")


class _Named(Protocol):
    @property
    def name(self) -> str: ...


class Started(Protocol):
    async def result(self) -> object: ...


@runtime_checkable
class Startable(Protocol):
    """What a schedule starts once for each tick, and what then continues by itself: a workflow."""

    def on_schedule(self, name: str) -> Callable[[float], Awaitable[Started]]:
        """Return what starts the run of the schedule `name` for a tick, unless there is one.

        A tick is a time in seconds since 1970. Raises `InvalidConfiguration` if this takes other arguments.
        """
        ...


D = TypeVar("D", bound=_Named)
T = TypeVar("T")
ObserverT = TypeVar("ObserverT", bound="Observer")


class Declarations:
    """The declarations of one program.

    Each block has a subclass, which adds the methods that declare its own kinds, such as `map` and
    `transactional`. `App` joins them all. Something that no block offers is declared with `declare`.
    """

    def __init__(self, name: str) -> None:
        self.name: str = checked_name("an app", name)
        self.observers: list[Observer] = []
        """Who follows the operations of this program, on every node."""
        self.failure_hooks: list[Callable[[BaseException, RunInfo], object]] = []
        """What `App.on_failure` has added."""
        self.rules: dict[tuple[Action, str], Rule] = {}
        """Who may do what, by action and target."""
        self.grants: list[Grant] = []
        self.payload_hook: PayloadHook = PLAIN_PAYLOADS
        """Encodes the payloads that the app stores."""
        self.target: str = "TARGET"
        """How the command line has named this app, for the commands that the console shows."""
        self.features: set[str] = set()
        """Which optional blocks its nodes have to load, such as `topics`."""
        self.everything: list[tuple[str, Any]] = []
        """Pairs of what messages call a declaration, and the declaration."""
        self.presence: Presence = Presence(self.connect)
        """Where threads find it running in this process."""
        self._declared: dict[type, dict[str, Any]] = {}

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name!r})"

    def declare(self, what: str, declared: D, kind: type | None = None) -> D:
        """Add `declared` to the program and return it; `what` says in messages what it is, such as "map".

        Raises `InvalidConfiguration` if the program has one of the same kind and name already. The `kind` is
        by default its class.
        """
        same_kind = self._declared.setdefault(kind or type(declared), {})
        if declared.name in same_kind:
            raise InvalidConfiguration(
                f"the app {self.name!r} declares the {what} {declared.name!r} twice",
                hint="give one of them another name",
            )
        same_kind[declared.name] = declared
        self.everything.append((what, declared))
        return self.adopt(declared)

    def connect(self) -> AbstractAsyncContextManager[object]:
        """Join as a caller. Only an `App` can."""
        raise NotImplementedError

    def authorizer(self) -> Authorize:
        """Return what checks the rules in a process that has no node or connection. Only an `App` can."""
        raise NotImplementedError

    def adopt(self, handle: T) -> T:
        """Return `handle`, whose `.sync` now leads to this app."""
        if isinstance(handle, Synchronous):
            handle.presence = self.presence
        return handle

    def observe(self, observer: ObserverT) -> ObserverT:
        """Let `observer` follow the operations of this program, on every node that starts from now on."""
        self.observers.append(observer)
        return observer

    def grant(self, role: Role, *, to: Iterable[str] = ()) -> Role:
        """Give `role` to the principals that match a pattern, such as `user:*@example.org` or `group:staff`.

        Without `to`, only an API key or a login link that names the role has it.
        """
        self.grants.append(Grant(role, to))
        return role

    def session(
        self, seen: str | None = None, *, wait_s: float = 1.0, stale: bool = False
    ) -> AbstractAsyncContextManager[Session]:
        """Run an `async with` block, and all that it calls, in a causal session.

        `seen` is the token `Session.seen` of a session to continue, or `""` for a new one. Without it, the
        current session continues. An operation waits up to `wait_s` seconds for a replica that is behind, and
        then raises `NotHereYet`. With `stale`, a read returns older data instead. Raises `InvalidArgument`
        for a malformed token.
        """
        return open_session(seen, wait_s, stale=stale)

    def forward_sessions(self) -> None:
        """Carry causal sessions through HTTP, events and workflows without declaring a causal map here."""
        self.features.add("sessions")

    def restrict(self, action: Action, target: str, who: Who | None) -> None:
        """Add the rule of a declaration, if it has one. Blocks call this for `allow=`, `read=` and so on."""
        if who is not None:
            self.rules[action, target] = who if isinstance(who, Rule) else allow(who)

    def declared(self, kind: type[D]) -> Mapping[str, D]:
        """Return what was declared of this kind, by name, in the order of declaration."""
        return self._declared.get(kind, {})


def checked_name(what: str, name: str) -> str:
    """Return `name`; raise `InvalidConfiguration` unless it can be part of a key in every engine."""
    if type(name) is not str or not _NAME.fullmatch(name):
        raise InvalidConfiguration(
            f"the name of {what} must be a letter followed by up to 63 letters, digits, _ or -, not {name!r}"
        )
    return name


def checked_function(what: str, function: Any, first: str = "", *, allows: bool = False) -> None:
    """Raise `InvalidConfiguration` unless `function` is `async`.

    If `first` is given, the function must take an argument, which messages call that. Only if it `allows`
    may it have an `@allow`.
    """
    if not is_async(function):
        raise InvalidConfiguration(f"{what} must be an `async def` function, not {function!r}")
    if hasattr(function, "__coterie_allow__") and not allows:
        raise InvalidConfiguration(f"@allow has no effect on {what}", hint="it is for methods and workflows")
    if not first:
        return
    try:
        signature_of(function).bind_partial(None)
    except TypeError:
        raise InvalidConfiguration(
            f"{what} must take its {first} as the first argument",
            hint=f"async def {getattr(function, '__name__', 'f')}({first}, ...)",
        ) from None
