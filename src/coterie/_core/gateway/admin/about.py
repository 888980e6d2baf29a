"""What the console has to know before it can draw anything."""

from __future__ import annotations

import msgspec

from ...kernel import Runtime
from ...kernel.declarations import Inventory
from ...state.coordination.declarations import NamedLocks
from ...version import __version__
from .registry import query

__all__ = ["About", "about"]


class About(msgspec.Struct, frozen=True):
    """The app, and the node that answers. The gateway fills in who is asking."""

    app: str
    target: str
    """How commands name the app."""
    version: str
    node: str
    time: float
    declares: list[str]
    """The kinds of things that the program has, such as `task`. The console has no menu for others."""
    pages: list[str] = []
    """The scripts with the pages that extensions add."""
    principal: str = ""
    may_act: bool = True


@query("status")
async def about(runtime: Runtime) -> About:
    """Describe the app without asking any other node, or the engine."""
    app, now = runtime.app, runtime.ports.clock.time()
    kinds = {kind for kind, _ in app.state(Inventory)} | ({"lock"} if app.state(NamedLocks) else set())
    return About(app.name, app.presence.target, __version__, runtime.name, now, sorted(kinds))
