"""Extensions, which are blocks that are defined outside the core, and how an app adds them."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import ClassVar, NamedTuple

lazy from coterie._ops.doctor import DoctorCheck, Facts, Finding
lazy from coterie._ops.http import Gateway, HttpListener, Route

from ..errors import InvalidConfiguration
from ..kernel.declarations import Declarations
from ..kernel.runtime import Block, Ports, Runtime
from ..kernel.settings.config import NodeConfig, Settings
from ..ports import Clock, Wire
from ..ports.engine import Engine
from ..ports.entropy import Entropy
from ..ports.log import Log
from ..ports.store import Store
from ..ports.tls import Credentials


class OpenedEngines(NamedTuple):
    """The Store and the Log that a configuration names, and their engines. See `Ports`."""

    store: Store
    log: Log | None
    engines: Sequence[Engine]
    connected: asyncio.Event | None = None


class Network(NamedTuple):
    """The means by which a process calls nodes directly. See `Ports`."""

    wire: Wire
    credentials: Credentials | None = None


type OpenEngines = Callable[[AsyncExitStack], Awaitable[OpenedEngines]]
"""A function that opens a node's engines, and registers their cleanup on the given stack."""


class Extension(Block):
    """A block that `app.use` adds to an app.

    Besides the lifecycle that `Block` describes, an extension may provide settings, commands, console pages,
    HTTP routes and doctor findings. None of these appear for an app that does not use the extension.
    """

    uses: ClassVar[tuple[type[Extension], ...]] = ()
    """The extensions that this one needs. `app.use` adds them first."""

    settings: ClassVar[type[Settings] | None] = None
    """The extension's table in coterie.toml, from which its options and environment variables are derived."""

    commands: ClassVar[tuple[str, ...]] = ()
    """The names of the modules with the extension's `@query`, `@action` and `@command` functions.

    Only the command line and the console import these modules.
    """

    console: ClassVar[Path | None] = None
    """The folder with the extension's console files. Each script called `*.page.js` adds a page."""

    checks: ClassVar[Mapping[str, DoctorCheck]] = {}
    """The doctor's check for each kind of finding that `findings` returns, by name."""

    @classmethod
    def configure(cls, app: Declarations, config: NodeConfig) -> NodeConfig:
        """Return the node configuration, adjusted for the extension's settings. This must be idempotent."""
        return config

    @classmethod
    def arrange(
        cls, blocks: list[type[Block]], config: NodeConfig, ports: Ports, *, node: bool
    ) -> list[type[Block]]:
        """Return the blocks that a process runs. Override this if the settings add or remove blocks."""
        return blocks

    @classmethod
    def opening(
        cls, app: Declarations, config: NodeConfig, entropy: Entropy, inner: OpenEngines
    ) -> OpenEngines:
        """Return the function that opens a node's engines: `inner`, or a wrapper around it."""
        return inner

    @classmethod
    def network(cls, app: Declarations, config: NodeConfig, clock: Clock, entropy: Entropy) -> Network | None:
        """Return the network between the app's nodes, if this extension provides it."""
        return None

    @classmethod
    def variables(cls, app: Declarations) -> Iterable[str]:
        """Return the `COTERIE_` variables that the extension reads besides its settings.

        These are exempt from the warning about unknown variables.
        """
        return ()

    def routes(self, gateway: Gateway) -> Mapping[str, Route]:
        """Return the extension's HTTP routes by path. A path that ends with `/*` is a prefix."""
        return {}

    def listeners(self, gateway: Gateway) -> Mapping[str, HttpListener]:
        """Return extra listeners for the node's own gateway, by protocol. The node starts and drains them."""
        return {}

    async def findings(self, facts: Facts) -> Iterable[Finding]:
        """Return the extension's problems across the whole cluster. `facts` has the nodes' reports.

        This runs in the same process as the doctor, which may be a connection rather than a node.
        """
        return ()


def extensions_of(runtime: Runtime) -> list[Extension]:
    """Return the extensions among the blocks of a node or a connection."""
    return [block for block in runtime.blocks if isinstance(block, Extension)]


class Extensible(Declarations):
    """The part of `App` that tracks which extensions the app uses."""

    _extensions: tuple[type[Extension], ...] = ()
    """The extensions that the app's nodes and connections run, in order of first use."""

    def use(self, extension: type[Extension]) -> None:
        """Make the nodes of this app run `extension`. An extension's declarations call this for you.

        Raises `InvalidConfiguration` if a node or a connection of the app is already running in this process,
        because it would never see the new declaration.
        """
        self._presence.disconnect()  # If `.sync` connected implicitly, it reconnects on its next use.
        if self._presence.running:
            raise InvalidConfiguration(
                f"the app {self.name!r} is already running, so it is too late to declare {extension.name}",
                hint="declare it when the program is imported, before a node or a connection starts",
            )
        for needed in extension.uses:
            self.use(needed)
        if extension not in self._extensions:
            self._extensions += (extension,)
