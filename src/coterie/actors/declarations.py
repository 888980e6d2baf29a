"""The decorator with which an app declares actor types."""

from collections.abc import Callable
from typing import Any, TypeVar, Unpack

from coterie import App
from coterie._core.codec.hooks import type_name
from coterie._core.kernel.declarations import checked_function
from coterie.errors import InvalidConfiguration
from coterie.services import ServiceBlock
from coterie.services.declarations import check_class
from coterie.services.methods import method_of, typevars_of

from .base import Actor
from .block import ActorBlock
from .spec import ActorClass, ActorOptions, ActorSpec

_HOOKS = ("on_activate", "on_passivate")
_RESERVED = {"key", "state", *(name for name in vars(Actor) if not name.startswith("_"))}


def actor[A: Actor[Any]](app: App, /, **options: Unpack[ActorOptions]) -> Callable[[type[A]], type[A]]:
    """Declare an actor type: a subclass of `Actor[State]`. `ActorOptions` describes the options.

    Call its public methods with `client(app, cls).for_key(key)`. This also declares a service and a strong
    map, both named after the class. Raises `InvalidConfiguration` if the class cannot be an actor.
    """
    if not isinstance(app, App):
        raise InvalidConfiguration(
            f"the first argument of @actor must be the app, got {app!r}", hint="write @actor(app)"
        )

    def declare(cls: type[A]) -> type[A]:
        app.use(ActorBlock)
        app.use(ServiceBlock)
        app.declare("actor", ActorSpec(app, _inspect(cls), options))
        return cls

    return declare


def _inspect(cls: type[object]) -> ActorClass:
    state_type = _state_type(cls)
    public = (name for name in dir(cls) if not name.startswith("_") and name not in _RESERVED)
    hooks = frozenset(name for name in _HOOKS if getattr(cls, name) is not getattr(Actor, name))
    return ActorClass(cls, state_type, tuple(name for name in public if method_of(cls, name)), hooks)


def _state_type(cls: object) -> Any:
    """Return the `State` of a subclass of `Actor[State]`; raise if the class cannot be an actor."""
    if not (isinstance(cls, type) and issubclass(cls, Actor)):
        raise InvalidConfiguration(f"an actor must be a subclass of Actor[State], got {cls!r}")
    check_class(cls, "actor")
    for name in sorted(_RESERVED):
        if name in _HOOKS:
            checked_function(f"{cls.__name__}.{name}", getattr(cls, name))
        elif getattr(cls, name, None) is not getattr(Actor, name, None):
            raise InvalidConfiguration(f"{cls.__name__}.{name} hides Actor.{name}", hint="rename it")
    found: Any = next(iter(typevars_of(cls, "for_key").values()), None)
    if found is None or isinstance(found, TypeVar):
        raise InvalidConfiguration(
            f"the actor {cls.__name__} does not name the type of its state",
            hint=f"write `class {cls.__name__}(Actor[State])`, or Actor[None] if it has none",
        )
    try:
        found()
    except (TypeError, ValueError) as error:
        raise InvalidConfiguration(
            f"cannot create the initial state {type_name(found)}() of {cls.__name__}: {error}",
            hint="use a class whose fields all have defaults",
        ) from None
    return found
