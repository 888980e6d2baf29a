"""The registry of an app's declarations, by kind and name. Declarations are data, not tied to any node."""

import re
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
from operator import attrgetter
from typing import Any, Protocol, cast, overload
from weakref import WeakSet

from ..codec import PayloadHook
from ..codec.annotations import signature_of
from ..codec.payloads import PayloadCodec
from ..concurrency.synchronous import Presence, is_async
from ..effects.error_registry import ErrorRegistry
from ..errors import InvalidConfiguration
from ..system.imports import Libraries, import_lazy_modules_of_program
from .authorization import Authorizer, default_authorizer

_NAME = re.compile(r"[A-Za-z][A-Za-z0-9_-]{0,63}")


class _Named(Protocol):
    @property
    def name(self) -> str: ...


class Inventory(list[tuple[str, Any]]):
    """All declarations of an app in order, each paired with the noun that messages use for it."""


class Loaders(list[Callable[[], None]]):
    """Callbacks that complete an app's declarations once the whole application is imported. See `load`."""


def load(app: Declarations) -> None:
    """Complete the declarations of `app`. The command line does so; a web server does not."""
    app._presence.framework.discover()
    import_lazy_modules_of_program(app, app.state(Libraries))
    for loader in app.state(Loaders):
        loader()


_APPS: WeakSet[Declarations] = WeakSet()


def all_apps() -> list[Declarations]:
    """Return the apps in this process, sorted by name."""
    return sorted(_APPS, key=attrgetter("name"))


class Declarations:
    """The declarations of one application.

    Subclasses add the methods that declare tasks, maps and the rest of the core, and `App` combines those
    subclasses. Extensions build on `use`, `declare` and `state`.
    """

    def __init__(self, name: str, *, payload_codec: PayloadCodec | None = None) -> None:
        self.name: str = checked_name("an app", name)
        """The name of the app. Its data is stored under this name."""
        self._authorizer = default_authorizer()
        self._errors: ErrorRegistry = ErrorRegistry()
        """The exceptions declared with `error`."""
        self._payload_hook: PayloadHook = PayloadHook(payload_codec)
        """Encodes the payloads that the app stores."""
        self._presence: Presence = Presence(self.name, self._connect_implicitly)
        """Lets threads find the nodes and connections of this app that run in this process."""
        self._declared: dict[type, dict[str, Any]] = {}
        self._state: dict[type, object] = {}
        _APPS.add(self)

    @property
    def authorizer(self) -> Authorizer:
        """Decides who may start tasks and use maps. Setting it while the app runs raises an error."""
        return self._authorizer

    @authorizer.setter
    def authorizer(self, authorizer: Authorizer) -> None:
        self._presence.disconnect()  # If `.sync` has connected automatically, it reconnects at its next use.
        if self._presence.running:
            raise InvalidConfiguration(
                f"the app {self.name!r} is already running, so it would not enforce a new authorizer",
                hint="set it when the program is imported, before a node or a connection starts",
            )
        self._authorizer = authorizer

    def state[T](self, kind: type[T]) -> T:
        """Return this app's single instance of `kind`, where an extension can store per-app state.

        The instance is created without arguments on the first call.
        """
        if kind not in self._state:
            self._state[kind] = kind()
        return cast("T", self._state[kind])

    def declare[D: _Named](self, what: str, declared: D, kind: type | None = None) -> D:
        """Add `declared` to the app and return it. `what` is the noun for it in messages, such as "map".

        Args:
            what: The noun for it in messages, such as "map".
            declared: An object with a `name`.
            kind: The key under which `declared()` finds it. By default, its class.

        Raises:
            InvalidConfiguration: The app already has a declaration of the same kind and name.
        """
        same_kind = self._declared.setdefault(kind or type(declared), {})
        if declared.name in same_kind:
            raise InvalidConfiguration(
                f"the app {self.name!r} declares the {what} {declared.name!r} twice",
                hint="give one of them another name",
            )
        same_kind[declared.name] = declared
        self.state(Inventory).append((what, declared))
        return self._presence.adopt(declared)

    @overload
    def error[E: type[Exception]](self, cls: E) -> E: ...
    @overload
    def error[E: type[Exception]](
        self, *, status: int = 400, name: str | None = None
    ) -> Callable[[E], E]: ...
    def error[E: type[Exception]](
        self, cls: E | None = None, *, status: int = 400, name: str | None = None
    ) -> E | Callable[[E], E]:
        """Declare an exception, so that callers on other nodes receive it as the same type.

        Args:
            cls: The exception class. Its `args`, or its fields if it is a dataclass, must have serializable
                types.
            status: Its HTTP status.
            name: The name under which it is stored and sent. By default, the name of the class.
        """

        def declare(cls: E) -> E:
            self._errors.register(cls, status=status, name=name)
            return cls

        return declare if cls is None else declare(cls)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name!r})"

    def _connect_implicitly(self) -> AbstractAsyncContextManager[object]:
        """Connect as a client, for a handle that is used outside any node. Only `App` implements this."""
        raise NotImplementedError

    def declared[D: _Named](self, kind: type[D]) -> Mapping[str, D]:
        """Return the declarations of this kind by name, in the order in which they were declared."""
        return self._declared.get(kind, {})


def checked_name(what: str, name: str) -> str:
    """Return `name`, or raise `InvalidConfiguration` unless it is valid as part of a key in every engine."""
    if type(name) is not str or not _NAME.fullmatch(name):
        raise InvalidConfiguration(
            f"the name of {what} must be a letter followed by up to 63 letters, digits, _ or -, got {name!r}"
        )
    return name


def checked_function(what: str, function: Callable[..., object], first: str = "") -> None:
    """Raise `InvalidConfiguration` unless `function` is `async`.

    If `first` is given, the function must also accept a positional argument. `first` is the name of that
    argument in the error message.
    """
    if not is_async(function):
        raise InvalidConfiguration(f"{what} must be an `async def` function, got {function!r}")
    if not first:
        return
    try:
        signature_of(function).bind_partial(None)
    except TypeError:
        raise InvalidConfiguration(
            f"{what} must take its {first} as the first argument",
            hint=f"async def {getattr(function, '__name__', 'f')}({first}, ...)",
        ) from None
