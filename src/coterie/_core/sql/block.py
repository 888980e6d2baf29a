"""The block that connects a node to the application's SQL databases."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import NoReturn

from ..concurrency.background import Background
from ..effects.stalls import StalledWork, stalled_tasks
from ..errors import CoterieError, InvalidConfiguration, Outcome, Unavailable
from ..kernel.declarations import Declarations
from ..kernel.requirement import Requirement
from ..kernel.runtime import Block, Runtime
from ..runs.client import Runs
from ..telemetry import Family, Key, gauges
from .binding import TablesBinding
from .connector import Connector, is_transient, reason_of
from .schema import check_tables
from .tables import BaseTables

_CHECK_S = 2.0
_SAMPLE_S = 30.0


class TablesBlock(Block):
    """Checks Coterie's tables, gives steps access to each declared database, and runs its relay."""

    name = "tables"
    order = 60
    serves_without_a_node = True

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self.databases: list[TablesBinding] = []
        self._relays = Background(runtime.ports.entropy.random, longest_pause_s=5.0)
        self._sampler = Background(runtime.ports.entropy.random)
        self._sampling: asyncio.Task[None] | None = None
        self._oldest_rows: dict[str, float | None] = {}
        """When the first row of each outbox was written, by source."""

    @classmethod
    def requires(cls, app: Declarations) -> Iterable[Requirement]:
        yield Requirement(what=f"the outbox of the app {app.name!r}", several_keys=True)

    async def open(self) -> None:
        runtime = self.runtime
        for tables in runtime.app.declared(BaseTables).values():
            binding = TablesBinding(runtime, tables._connector, tables._source)
            self.databases.append(binding)
            runtime.bindings[TablesBinding, tables._connector] = binding
            if (runs := runtime.bindings.get(Runs)) is not None:
                runs.outboxes.append(binding)
            if not runtime.serves:
                await _check_callers_engine(runtime, tables._connector, tables._source)

    async def prepare(self) -> None:
        for binding in self.databases:
            await _check_database(binding)
            await self.runtime.with_engine(binding.claim_outbox)

    async def _raise_if_outage(self, error: Exception) -> None:
        if is_transient(error):  # A lifespan may have been the first to use a database.
            for binding in self.databases:
                with suppress(InvalidConfiguration):
                    await _check_database(binding)

    async def run(self) -> None:
        if self.runtime.node:
            for tables in self.runtime.app.declared(BaseTables).values():
                self._relays.run(f"the relay of the outbox of {tables._source}", tables._relay)

    async def retire(self) -> None:
        await self._relays.stop()

    async def leave(self) -> None:
        await self._relays.stop()

    def _stalled(self) -> Iterable[StalledWork]:
        now = self.runtime.ports.clock.time()
        return stalled_tasks(self._relays.failing(), now, "logs", "errors", "TARGET")

    def collect(self) -> Iterable[Family]:
        if self._sampling is None and self.runtime.node:  # Sampling costs reads, so it waits for a scrape.
            self._sampling = self._sampler.run("reading the age of the outbox", self._keep_sampling)
        now = self.runtime.ports.clock.time()
        ages: dict[Key, float] = {
            (source,): max(0.0, now - (at or now)) for source, at in self._oldest_rows.items()
        }
        yield gauges(
            "coterie_outbox_age_seconds", "The age of the oldest row in a SQL outbox.", ("database",), ages
        )

    async def _keep_sampling(self) -> NoReturn:
        while True:
            for binding in self.databases:
                with suppress(CoterieError):  # Keep the last time, so that an outage resolves no alert.
                    self._oldest_rows[binding.source] = await binding.oldest_row_time()
            await asyncio.sleep(_SAMPLE_S)

    async def unfinished(self) -> Iterable[str]:
        return [f"the outbox of {each.source}" for each in self.databases if await each.has_pending()]

    async def close(self) -> None:
        await self._relays.stop()
        await self._sampler.stop()
        for binding in self.databases:
            await binding.close()


async def _check_database(binding: TablesBinding) -> None:
    """Check the tables. Raises `Unavailable` only for an outage, for which a starting node would wait."""
    try:
        await binding.call(partial(check_tables, binding.connector))
        await binding.read_outbox(("subject",), "1 = 0", 1)  # This fails on a standby.
    except Unavailable as error:
        cause = error.__cause__
        if cause is None:
            raise
        message = f"cannot connect to {binding.connector!r}: {reason_of(cause)}"
        if is_transient(cause):
            raise Unavailable(message, outcome=Outcome.NOT_APPLIED) from cause
        raise InvalidConfiguration(
            message, hint="check the database's name, login and TLS settings"
        ) from cause


async def _check_callers_engine(runtime: Runtime, connector: Connector, source: str) -> None:
    """Refuse a caller whose engine and database do not belong together. Its runs would go astray.

    A caller can work without the database, so a record that cannot be read is no error.
    """
    # The pooled connections of an async database may belong to another event loop than this one.
    binding = TablesBinding(runtime, connector, source, avoids_pool=connector.is_async)
    try:
        async with asyncio.timeout(_CHECK_S):
            recorded = await binding.recorded_engine()
            places = await binding.places()
    except CoterieError, TimeoutError:
        return
    finally:
        await binding.close()
    binding.check_place(places)
    await binding.check_engine(recorded)
