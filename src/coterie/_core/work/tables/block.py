"""The block that connects a node to the application's SQL databases."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from ...kernel import Block, Declarations, Requirement, Runtime
from ..workflows import Runs
from .binding import TablesBinding
from .schema import check_tables
from .tables import BaseTables

__all__ = ["TablesBlock"]


class TablesBlock(Block):
    """Checks Coterie's tables, and gives steps and relays access to each declared database.

    The relays are not started here: each runs as a leader function.
    """

    name = "tables"
    order = 60
    serves_without_a_node = True

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self.databases: list[TablesBinding] = []

    @classmethod
    def requires(cls, app: Declarations) -> Iterable[Requirement]:
        yield Requirement(what=f"the outbox of the app {app.name!r}", several_keys=True)

    async def open(self) -> None:
        runtime = self.runtime
        for tables in runtime.app.declared(BaseTables).values():
            self.databases.append(binding := TablesBinding(runtime, tables.connector, tables.source))
            runtime.bindings[TablesBinding, tables.connector] = binding
            if (runs := runtime.bindings.get(Runs)) is not None:
                runs.outboxes.append(binding)

    async def prepare(self) -> None:
        for binding in self.databases:
            await binding.call(partial(check_tables, binding.connector))
            await self.runtime.with_engine(binding.claim_outbox)

    async def unfinished(self) -> Iterable[str]:
        return [f"the outbox of {each.source}" for each in self.databases if await each.has_pending()]

    async def close(self) -> None:
        for binding in self.databases:
            await binding.close()
