"""The base class for extensions, which are blocks that are defined outside the core."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import ClassVar, NamedTuple, TypeAlias

from coterie._core.kernel.declarations import Declarations
from coterie._core.kernel.runtime import Block, Ports, Runtime
from coterie._core.kernel.settings.config import NodeConfig, Settings
from coterie._core.ports import Clock, Wire
from coterie._core.ports.engine import Engine
from coterie._core.ports.entropy import Entropy
from coterie._core.ports.log import Log
from coterie._core.ports.store import Store
from coterie._core.ports.tls import Credentials
from coterie._ops.doctor.checks import DoctorCheck, Finding
from coterie._ops.doctor.diagnosis import Facts
from coterie._ops.http.app import Gateway, Route
from coterie._ops.http.server import HttpListener

__all__ = ["Extension", "Network", "OpenEngines", "OpenedEngines", "extensions_of"]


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


OpenEngines: TypeAlias = Callable[[AsyncExitStack], Awaitable[OpenedEngines]]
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
