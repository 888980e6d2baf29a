"""The names that `coterie.actors` offers."""

from .actor import Actor, reentrant
from .spec import ActorOptions, ActorSpec

__all__ = ["Actor", "ActorOptions", "ActorSpec", "reentrant"]
