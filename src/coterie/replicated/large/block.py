"""The block that runs large maps. Nodes and client processes both access the engine directly."""

import asyncio
import logging
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar
from weakref import WeakValueDictionary

from coterie._core.cluster.clock import ClusterClock
from coterie._core.concurrency.background import Background
from coterie._core.effects.execution import Execution
from coterie._core.effects.steps import PLAIN, Step
from coterie._core.engines import find_engine, load_reference
from coterie._core.kernel.operations import Operations
from coterie._core.kernel.runtime import Runtime
from coterie._core.kernel.settings.config import Settings, setting
from coterie._core.maps.kinds import maps_of
from coterie._core.node.extensions import Extension
from coterie._core.ports.engine import mask_url
from coterie._core.ports.rows import Rows
from coterie.errors import InvalidConfiguration, Unavailable, Unsupported

from ..crdt import CrdtEntries, Delta, Dot
from ..merged.access.binding import MergedBinding
from ..merged.access.local import Written
from ..merged.access.outbox import IdentifiedChange, change_once
from ..merged.persistence.schema import check_declaration
from ..merged.skew import CheckedClock
from ..merged.spec import LARGE, MapSpec
from ..merged.state.changes import Mutator
from .limits import check_size
from .on_rows import OnRows
from .on_store import OnStore

_log = logging.getLogger("coterie.replication")

_CLOCK_S = 60.0


@dataclass(frozen=True, kw_only=True)
class LargeMapSettings(Settings):
    """The settings in the `[large_maps]` table of coterie.toml."""

    table: ClassVar[str] = "large_maps"

    rows: str = setting("", "The engine for large maps; by default the store.", url=True, for_clients=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.rows and ":" not in self.rows:
            raise InvalidConfiguration(
                f"rows must be a URL, got {mask_url(self.rows)!r}",
                hint="for instance cassandra://HOST/KEYSPACE",
            )


class LargeMapBlock(Extension):
    """The extension that executes the reads and writes of an app's `LargeMap`s, on Cassandra or the Store."""

    name = "large maps"
    order = 15
    settings: ClassVar[type[LargeMapSettings]] = LargeMapSettings
    has_outbox = True

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        ports = runtime.ports
        self.operations: Operations = runtime.operations
        self.clock: CheckedClock = CheckedClock(ports.clock)
        maps = maps_of(runtime.app).values()
        self._maps = [each for each in maps if isinstance(each, MapSpec) and each.consistency == LARGE]
        url = runtime.config.of(LargeMapSettings).rows
        self._own_rows = _open_rows(url) if url and not ports.rows else None
        rows = ports.rows or self._own_rows
        self._backend: OnRows | OnStore
        if rows:
            self._backend = OnRows(rows, ports.store, ports.entropy, self.clock.now)
        else:
            self._backend = OnStore(ports.store)
        self._prefix = f"{runtime.app.name}/large/"
        self._checked: set[str] = set()
        self._key_locks = WeakValueDictionary[str, asyncio.Lock]()
        self._background = Background(ports.entropy.random)

    async def open(self) -> None:
        for each in self._maps:
            self.runtime.bindings[MergedBinding, each] = self
            self.runtime.bindings.refuse(each, each._no_transactions)

    async def prepare(self) -> None:
        try:
            for each in self._maps:
                await self._check(each)
            await self._backend.read(self._prefix, fresh=False)
        except Unavailable as error:  # The rest of the application can start without large maps.
            _log.warning("large maps are not available yet: %s", error)

    async def _check(self, mapping: MapSpec[Any]) -> None:
        """Check a map's declaration against the engine before the map's first use.

        Otherwise a process that is configured with a different backend would see the map as empty.
        """
        if mapping.name not in self._checked:
            await check_declaration(self.runtime, mapping, f"large, in {self._backend.place}", lambda: True)
            await self._follow_clock()
            if not self._checked:
                self._background.every("comparing clocks", _CLOCK_S, self._follow_clock)
            self._checked.add(mapping.name)

    async def _follow_clock(self) -> None:
        self.clock.follow(await self.runtime.bindings[ClusterClock].now())

    async def close(self) -> None:
        await self._background.stop()
        if self._own_rows is not None:
            await self._own_rows.close()

    async def read(self, mapping: MapSpec[Any], key: str, *, fresh: bool) -> CrdtEntries:
        """Return the entries of a key."""
        await self._check(mapping)
        return await self._backend.read(self._prefix + key, fresh=fresh)

    async def write(self, mapping: MapSpec[Any], key: str, mutate: Mutator, *, durable: bool) -> Written:
        """Change a key."""
        return await self._write(mapping, key, mutate, PLAIN, durable=durable), None

    async def write_once(
        self,
        mapping: MapSpec[Any],
        key: str,
        mutate: Mutator,
        execution: Execution,
        update: IdentifiedChange,
        *,
        fresh: bool,
    ) -> CrdtEntries:
        """Change a key as a journaled step of `execution`. Such a write is always durable."""

        async def write(step: Step, mutate: Mutator) -> CrdtEntries:
            return await self._write(mapping, key, mutate, step, durable=True)

        finish = partial(self._backend.finish, self._prefix + key)
        return await change_once(execution, update, mutate, write, finish)

    async def _write(
        self, mapping: MapSpec[Any], key: str, mutate: Mutator, step: Step, *, durable: bool
    ) -> CrdtEntries:
        await self._check(mapping)
        durable |= mapping._kind.has_counters
        async with self._key_locks.setdefault(key, asyncio.Lock()):
            return await self._backend.write(
                self._prefix + key, partial(_bounded, key, mutate), step, durable=durable
            )


def _open_rows(url: str) -> Rows:
    """Open the engine that stores the rows of large maps. It connects on first use."""
    engine = find_engine(url)
    if not engine.open_rows:
        raise Unsupported(
            f"{engine.name} cannot store rows", hint="leave out --rows to keep large maps in the store"
        )
    rows: Rows = load_reference(engine, engine.open_rows)(url)
    return rows


def _bounded(key: str, mutate: Mutator, before: CrdtEntries, dot: Dot) -> tuple[Delta | None, CrdtEntries]:
    delta, after = mutate(before, dot)
    if delta is not None:
        check_size(key, before, delta, after)
    return delta, after
