"""The class `App`, which collects the declarations of one application."""

from contextlib import AbstractAsyncContextManager
from typing import cast

lazy from coterie._ops.mount import MountedNode, asgi

from ..concurrency.synchronous import BlockingApp, sync_types
from ..kernel.settings.config import NodeConfig
from ..locks.declarations import CoordinationDeclarations
from ..maps.declarations import StateDeclarations
from ..schedules.declarations import ScheduleDeclarations
from ..sql.declarations import TablesDeclarations
from ..tasks.declarations import WorkflowDeclarations
from ..tasks.hooks import ContextDeclarations
from .connection import Connection, connect, connect_implicitly
from .extensions import Extensible
from .lifespans import LifespanDeclarations


class App(
    WorkflowDeclarations,
    StateDeclarations,
    CoordinationDeclarations,
    ScheduleDeclarations,
    TablesDeclarations,
    LifespanDeclarations,
    ContextDeclarations,
    Extensible,
):
    """The declarations of one application, independent of where they run.

    The declarations are handles. In a process without a node of this app, their first use connects to the
    configured engine.

    Args:
        name: Identifies the app's data in its engine. Apps that share an engine need different names.
        payload_codec: Transforms the data that the app stores, usually to encrypt it. See `PayloadCodec`.
    """

    @property
    def sync(self) -> sync_types.BlockingApp:
        """The blocking API of the app, for code that is not `async`: `with app.sync.lock("stock"):`.

        `app.sync(function)` turns any `async def` into a blocking function with the same types. `with
        app.sync.connect(url):` chooses an engine.

        Within `with app.sync:`, a thread can use `acting_as` and `deadline`.
        """
        return cast("sync_types.BlockingApp", BlockingApp(self, self._presence))

    def connect(
        self, engine: str | None = None, *, config: NodeConfig | None = None
    ) -> AbstractAsyncContextManager[Connection]:
        """Connect as a client that runs no work. The app's handles work within the `async with`.

        Args:
            engine: The URL of the engine that the nodes run on. By default, the one that `coterie run` would
                use.
            config: Further settings, such as a cluster key.
        """
        return connect(self, engine=engine, config=config)

    def _connect_implicitly(self) -> AbstractAsyncContextManager[object]:
        return connect_implicitly(self)

    def asgi(self, *, config: NodeConfig | None = None, member: bool = True) -> MountedNode:
        """Return an ASGI app that runs a node in its lifespan and serves the node's HTTP gateway.

        Mount it in FastAPI or Starlette, or run it with any ASGI server.

        Args:
            config: The node's settings. By default, those that `coterie run` would use.
            member: False is for platforms such as AWS Lambda, which freeze a process between requests. The
                process then serves HTTP, but leaves runs and leadership to other nodes.
        """
        return asgi(self, config=config, member=member)
