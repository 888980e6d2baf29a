"""Adds extensions to an app."""

from __future__ import annotations

from coterie._core.node.extension import Extension

from ..errors import InvalidConfiguration
from ..kernel.declarations import Declarations

__all__ = ["Extensible"]


class Extensible(Declarations):
    """The part of `App` that tracks which extensions the app uses."""

    extensions: tuple[type[Extension], ...] = ()
    """The extensions that the app's nodes and connections run, in order of first use."""

    def use(self, extension: type[Extension]) -> None:
        """Make the nodes of this app run `extension`. An extension's declarations call this for you.

        Raises `InvalidConfiguration` if a node or a connection of the app is already running in this process,
        because it would never see the new declaration.
        """
        self.presence.disconnect()  # If `.sync` connected implicitly, it reconnects on its next use.
        if self.presence.running:
            raise InvalidConfiguration(
                f"the app {self.name!r} is already running, so it is too late to declare {extension.name}",
                hint="declare it when the program is imported, before a node or a connection starts",
            )
        for needed in extension.uses:
            self.use(needed)
        if extension not in self.extensions:
            self.extensions += (extension,)
