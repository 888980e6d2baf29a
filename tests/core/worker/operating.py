"""How a universe looks at the runs of its workflows: as an operator does."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from coterie import App, Workflow
from coterie._core.node import Connection, NodeConfig, connect
from coterie.testing.simulation import Violation
from coterie.testing.simulation.nodes import open_ports
from coterie.testing.simulation.standin import StandIn


@asynccontextmanager
async def operating(engine: StandIn, app: App) -> AsyncIterator[Connection]:
    """Let the app's handles work, and give what operators' queries need."""
    config = NodeConfig(http="off")
    async with open_ports(engine) as ports, connect(app, config=config, ports=ports) as connection:
        yield connection


async def check_nothing_is_left(engine: StandIn, app: App) -> None:
    """Raise `Violation` if the Store keeps anything of a run for good. All runs must have ended."""
    after = ""
    while entries := (await engine.memory.store.scan(f"{app.name}/", after=after)).entries:
        for entry in entries:
            if not entry.lease and any(f"/{name}/" in entry.key for name in app.declared(Workflow)):
                raise Violation(f"all runs have ended, and {entry.key} is left", promise="nothing is left")
        after = entries[-1].key
