"""How an app declares actors."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar, Unpack, overload

from ...calls.services.declarations import ServiceDeclarations
from ...state.declarations import StateDeclarations
from .actor import Actor
from .spec import ActorOptions, ActorSpec

__all__ = ["ActorDeclarations"]

A = TypeVar("A", bound="Actor[Any]")


class ActorDeclarations(ServiceDeclarations, StateDeclarations):
    """The method of an app that declares actors."""

    @overload
    def actor(self, cls: type[A], /, **options: Unpack[ActorOptions]) -> type[A]: ...
    @overload
    def actor(self, /, **options: Unpack[ActorOptions]) -> Callable[[type[A]], type[A]]: ...
    def actor(self, cls: type[A] | None = None, /, **options: Unpack[ActorOptions]) -> Any:
        """Declare an actor type: a subclass of `Actor[State]`. `ActorOptions` describes the options.

        Call its public methods with `app.client(cls).for_key(key)`. This also declares a service and a strong
        map, both named after the class. Raises `InvalidConfiguration` if the class cannot be an actor.
        """

        def declare(cls: type[A]) -> type[A]:
            self.declare("actor", ActorSpec(self, cls, options))
            self.features.add("actors")
            return cls

        return declare if cls is None else declare(cls)
