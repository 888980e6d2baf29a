"""The basic facts about an app that the console needs before it can render a page."""

import msgspec

from coterie._core.kernel.command_line import CommandLine
from coterie._core.kernel.declarations import Inventory
from coterie._core.kernel.runtime import Runtime
from coterie._core.locks.declarations import NamedLocks
from coterie._core.version import __version__

from .registry import query


class About(msgspec.Struct, frozen=True):
    """Describes the app and the responding node. The gateway fills in the caller's details."""

    app: str
    target: str
    """The `TARGET` argument that names this app on the command line."""
    launcher: str
    """If not empty, commands begin with these words and have no target: `python manage.py coterie runs`."""
    version: str
    node: str
    time: float
    declares: list[str]
    """The kinds of declarations that the app has, such as `task`. The console shows menus only for these."""
    pages: list[str] = []
    """The scripts of the console pages that extensions add."""
    principal: str = ""
    may_act: bool = True


@query("status")
async def about(runtime: Runtime) -> About:
    """Describe the app without contacting the engine or any other node."""
    app = runtime.app
    now = runtime.ports.clock.time()
    kinds = {kind for kind, _ in app.state(Inventory)} | ({"lock"} if app.state(NamedLocks) else set())
    commands = app.state(CommandLine)
    return About(app.name, commands.target, commands.launcher, __version__, runtime.name, now, sorted(kinds))
