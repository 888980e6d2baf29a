"""What the console has to know before it can draw anything."""

from __future__ import annotations

import msgspec

from ..runtime import Runtime
from ..version import __version__
from .chaos import address_file
from .registry import query

__all__ = ["About", "about"]


class About(msgspec.Struct, frozen=True):
    """The app, and the node that answers. The gateway fills in who is asking."""

    app: str
    target: str
    """How commands name the app."""
    version: str
    node: str
    chaos: bool
    """Whether faults can be injected."""
    time: float
    principal: str = ""
    may_act: bool = True


@query("status")
async def about(runtime: Runtime) -> About:
    """Describe the app without asking any other node, or the engine."""
    app, now = runtime.app, runtime.ports.clock.time()
    return About(
        app.name, app.target, __version__, runtime.name, address_file(app.name, runtime.config).exists(), now
    )
