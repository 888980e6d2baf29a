"""`App`: the declarations of one program."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from typing import cast

from ..kernel import NodeConfig
from ..kernel.synchronous import BlockingApp, forms
from ..state.coordination.declarations import CoordinationDeclarations
from ..state.declarations import StateDeclarations
from ..work.schedules.declarations import ScheduleDeclarations
from ..work.tables.declarations import TablesDeclarations
from ..work.workflows.declarations import WorkflowDeclarations
from .connection import Connection, connect
from .extensions import Extensible
from .lifespans import LifespanDeclarations
from .mount import MountedNode, asgi

__all__ = ["App"]


class App(
    WorkflowDeclarations,
    StateDeclarations,
    CoordinationDeclarations,
    ScheduleDeclarations,
    TablesDeclarations,
    LifespanDeclarations,
    Extensible,
):
    """One program: what it declares, without a trace of where it runs.

    The declarations are handles. They work in any code that runs on a node of this app, or inside
    `async with app.connect():`. `payload_codec` transforms the data that the app stores, usually to encrypt
    it: see `PayloadCodec`.
    """

    @property
    def sync(self) -> forms.BlockingApp:
        """The app for code that is not `async`: `with app.sync.lock("stock"):`.

        `app.sync(function)` makes any `async def` block, and keeps its types.
        `with app.sync.connect(url):` chooses an engine.

        Within `with app.sync:`, a thread can use `acting_as` and `deadline`.
        """
        return cast("forms.BlockingApp", BlockingApp(self, self.presence))

    def connect(
        self, engine: str | None = None, *, config: NodeConfig | None = None
    ) -> AbstractAsyncContextManager[Connection]:
        """Join as a caller that serves nothing: within the `async with`, the handles work.

        `engine` is the URL of the engine that the nodes run on; by default what `coterie run` would use.
        """
        return connect(self, engine=engine, config=config)

    def asgi(self, *, config: NodeConfig | None = None, member: bool = True) -> MountedNode:
        """Return an ASGI app that runs a node in its lifespan and serves its HTTP gateway.

        Mount it in FastAPI or Starlette, or run it with any ASGI server.

        `member=False` is for AWS Lambda and the like, which freeze a process between requests. It then serves
        HTTP, but holds no run or leadership. That is left to other nodes.
        """
        return asgi(self, config=config, member=member)
