"""What the console has to know before it can draw anything."""

from __future__ import annotations

import msgspec

from coterie.services import ServiceBlock
from ...kernel import Runtime
from ...state.coordination.declarations import CoordinationDeclarations
from ...version import __version__
from .registry import query
from coterie.services.admin import methods_of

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
    """The kinds of things that the program has, such as `topic`. The console has no menu for others."""
    principal: str = ""
    may_act: bool = True


@query("status")
async def about(runtime: Runtime) -> About:
    """Describe the app without asking any other node, or the engine."""
    app, now = runtime.app, runtime.ports.clock.time()
    return About(app.name, app.target, __version__, runtime.name, now, _kinds(runtime))


def _kinds(runtime: Runtime) -> list[str]:
    app = runtime.app
    others = {
        "service": methods_of(runtime.block(ServiceBlock).app),  # It may only call them.
        "merged map": "replication" in app.features,
        "lock": isinstance(app, CoordinationDeclarations) and app.locks,
    }
    return sorted({kind for kind, _ in app.everything} | {kind for kind, found in others.items() if found})
