"""`Extension`: a block outside the core, with all that it adds to a node and to its operation."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import ClassVar, NamedTuple, TypeAlias

from ..kernel.declarations import Declarations
from ..kernel.runtime import Block, Runtime
from ..kernel.settings.config import NodeConfig, Settings
from ..ports.engine import Engine
from ..ports.entropy import Entropy
from ..ports.log import Log
from ..ports.store import Store
from .admin.checks import DoctorCheck, Finding
from .admin.diagnosis import Facts
from .app import Gateway, Route
from .server import HttpListener

__all__ = ["Extension", "OpenEngines", "Opened", "extensions_of"]


class Opened(NamedTuple):
    """The Store and the Log that a configuration names, and their engines. See `Ports`."""

    store: Store
    log: Log | None
    engines: Sequence[Engine]
    connected: asyncio.Event | None = None


OpenEngines: TypeAlias = Callable[[AsyncExitStack], Awaitable[Opened]]
"""Opens the engines of a node, and adds to the stack what must be closed."""


class Extension(Block):
    """A block that `app.use` adds to an app. docs/extending.md builds one step by step.

    Besides its life on a node, which `Block` describes, it may bring settings, commands, pages of the
    console, HTTP routes and findings of the doctor. None of these appear for an app that does not use it.
    """

    settings: ClassVar[type[Settings] | None] = None
    """Its table of coterie.toml, with the options and environment variables that follow from that."""

    commands: ClassVar[tuple[str, ...]] = ()
    """The names of the modules with its `@query`, `@action` and `@command` functions.

    They are imported only by the command line and the console."""

    console: ClassVar[Path | None] = None
    """The folder with its pages for the console. See docs/extending.md."""

    checks: ClassVar[Mapping[str, DoctorCheck]] = {}
    """What the doctor knows about each kind of its `findings`."""

    @classmethod
    def configure(cls, app: Declarations, config: NodeConfig) -> NodeConfig:
        """Return the configuration with what follows from the block's settings. This must be idempotent."""
        return config

    @classmethod
    def arrange(cls, blocks: list[type[Block]], config: NodeConfig, *, node: bool) -> list[type[Block]]:
        """Return the blocks that a process runs, if the block's settings add some or leave some out."""
        return blocks

    @classmethod
    def opening(
        cls, app: Declarations, config: NodeConfig, entropy: Entropy, inner: OpenEngines
    ) -> OpenEngines:
        """Return what opens the engines of a node: `inner`, or a wrapper around it."""
        return inner

    @classmethod
    def variables(cls, app: Declarations) -> Iterable[str]:
        """Return the `COTERIE_` variables that it reads besides its settings, so that they get no warning."""
        return ()

    def routes(self, gateway: Gateway) -> Mapping[str, Route]:
        """Return what the block serves over HTTP, by path. A path that ends with `/*` is a prefix."""
        return {}

    def listeners(self, gateway: Gateway) -> Mapping[str, HttpListener]:
        """Return further ports for the node's own gateway, by protocol. The node starts and drains them."""
        return {}

    async def findings(self, facts: Facts) -> Iterable[Finding]:
        """Return what is wrong with the block in the whole cluster. `facts` has what the nodes have said.

        This runs wherever the doctor does, which may be a mere connection.
        """
        return ()


def extensions_of(runtime: Runtime) -> list[Extension]:
    """Return the extensions among the blocks of a node or a connection."""
    return [block for block in runtime.blocks if isinstance(block, Extension)]
