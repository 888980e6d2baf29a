"""The design review's support for actors. `services` does the rest, since each actor type is a service."""

from collections.abc import Mapping

from coterie._core.node import App
from coterie.actors.spec import ActorSpec

from ..program import DeclaredActor, Support


class _Actors(Support):
    def actors(self, app: App) -> Mapping[str, DeclaredActor]:
        return {
            name: DeclaredActor(each.cls, each.repeatable) for name, each in app.declared(ActorSpec).items()
        }


SUPPORT = _Actors()
