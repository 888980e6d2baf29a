"""The conformance suites on a server that runs already, and may hold somebody's data."""

import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from itertools import count

from coterie._core.engines import find_storage
from coterie._core.node.engines import open_engine
from coterie._core.ports import Engine, OpenEngine
from coterie._core.storage.commits import erase
from coterie._core.storage.reading import read_all
from coterie._core.system import SystemClock, SystemEntropy
from coterie.errors import CoterieError, InvalidArgument

from ..conformance import LogSuite, Report, StoreSuite, log_fixture, run_suite, store_fixture
from ..servers.registry import DRIVERS


class ScratchNamespaces:
    """Runs each conformance check in a new namespace (a schema or a key prefix) of the server at `url`.

    `option` is the URL parameter that selects a namespace, and each namespace's name begins with `stem`.
    """

    def __init__(self, url: str) -> None:
        engine = find_storage(url)
        drivers = [driver for driver in DRIVERS.values() if driver.scheme in engine.schemes]
        if "://" not in url or not drivers:
            raise InvalidArgument(
                "the conformance suites need the URL of a server",
                hint="give a postgresql:// URL; for other engines, see docs/how-to/integrations/engine.md",
            )
        self.option: str = drivers[0].namespace
        self.stem: str = f"conformance{secrets.token_hex(4)}n"
        self._url = url
        self._numbers = count()

    async def run_suites(self, only: str = "") -> AsyncIterator[Report]:
        """Yield a report for each port of the engine. `only` is a pattern for the names of checks."""
        async with self._new_namespace() as (_, engine):
            has_store = engine.store is not None
            has_log = engine.log is not None
        # The server has others to serve.
        run = partial(run_suite, only=only, concurrency=2)
        if has_store:
            yield await run(StoreSuite(), partial(self._fixture, store_fixture))
        if has_log:
            yield await run(LogSuite(), partial(self._fixture, log_fixture))

    @asynccontextmanager
    async def _fixture[F](
        self, make: Callable[[OpenEngine, str], AbstractAsyncContextManager[F]]
    ) -> AsyncIterator[F]:
        async with self._new_namespace() as (url, _), make(open_engine, url) as fixture:
            yield fixture

    @asynccontextmanager
    async def _new_namespace(self) -> AsyncIterator[tuple[str, Engine]]:
        """Open the engine in a new namespace, and delete the namespace's entries and topics at the end."""
        server, _, query = self._url.partition("?")
        others = [each for each in query.split("&") if each and each.partition("=")[0] != self.option]
        namespace = f"{self.option}={self.stem}{next(self._numbers)}"
        url = f"{server}?{'&'.join([*others, namespace])}"
        engine = await open_engine(url, clock=SystemClock(), entropy=SystemEntropy())
        store = engine.store
        log = engine.log
        try:
            if (store and (await store.scan("", limit=1)).entries) or (log and await log.topics()):
                raise InvalidArgument(
                    f"a new {self.option} of {engine.name} is not empty, and was left alone"
                )
            try:
                yield url, engine
            finally:
                with suppress(CoterieError):  # What the check has found matters more.
                    if store:
                        await erase(store, [entry.key for entry in await read_all(store, "")])
                    if log:
                        for topic in await log.topics():
                            await log.delete(topic)
        finally:
            await engine.close()
