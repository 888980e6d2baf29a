"""How an app takes on extensions."""

from __future__ import annotations

from ..errors import InvalidConfiguration
from ..gateway.extension import Extension
from ..kernel.declarations import Declarations

__all__ = ["Extensible"]


class Extensible(Declarations):
    """The part of an app that knows which extensions it uses."""

    extensions: tuple[type[Extension], ...] = ()
    """The extensions that its nodes and connections run, in the order of their first use."""

    def use(self, extension: type[Extension]) -> None:
        """Let the nodes of this app run `extension`. A declaration such as a constructor calls this for you.

        Raises `InvalidConfiguration` if a node or a connection of the app is running in this process,
        since that would never learn of the declaration.
        """
        self.presence.disconnect()  # If `.sync` has connected by itself, its next use connects again.
        if self.presence.running:
            raise InvalidConfiguration(
                f"the app {self.name!r} is already running, so it is too late to declare {extension.name}",
                hint="declare it when the program is imported, before a node or a connection starts",
            )
        if extension not in self.extensions:
            self.extensions += (extension,)
