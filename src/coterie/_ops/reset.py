"""Confirms that an engine, and the databases that an app is configured with, are now the real ones."""

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from functools import partial

from coterie._core.errors import Conflict, InvalidConfiguration, Unavailable
from coterie._core.kernel.settings.config import NodeConfig
from coterie._core.node.engines import open_engines
from coterie._core.node.extensions import Extensible, OpenedEngines
from coterie._core.ports.places import HasPlace
from coterie._core.ports.store import Store
from coterie._core.sql.engine_record import EngineRecord, run_once
from coterie._core.sql.tables import BaseTables
from coterie._core.storage.places import PlaceRecord, Successor
from coterie._core.storage.versions import verify_markers
from coterie._core.system import SystemClock, SystemEntropy

from .migrations import has_engine


@dataclass(slots=True)
class Reset:
    """What `reset_engine` changes."""

    forgotten: dict[str, str] = field(default_factory=dict)
    """The URL of the engine that each database forgets, by the database's source."""
    confirmed: list[str] = field(default_factory=list)
    """The restores and moves that the engine accepts, in words."""
    unreached: Unavailable | InvalidConfiguration | None = None
    """Why the engine could not be opened. It may be lost, and the databases can still forget it."""
    writes: list[Callable[[], Awaitable[object]]] = field(default_factory=list)


async def reset_engine(app: Extensible, config: NodeConfig, *, apply: bool) -> Reset:
    """Return what a reset changes, and change it if `apply` is true.

    Raises `Conflict` if nodes are running on the engine with another database.
    """
    reset = Reset()
    async with AsyncExitStack() as stack:
        opened = await _open(app, config, stack, reset)
        if opened is not None and await verify_markers(opened.store, app.name):
            await _plan_places(app, opened, reset)
        await _plan_forgetting(app, reset)
        if reset.unreached is not None and not reset.forgotten:
            raise reset.unreached
        for write in reset.writes if apply else ():
            await write()
    return reset


async def _open(
    app: Extensible, config: NodeConfig, stack: AsyncExitStack, reset: Reset
) -> OpenedEngines | None:
    if not has_engine(app, config):
        return None
    try:
        return await open_engines(app.name, config, stack, clock=SystemClock(), entropy=SystemEntropy())
    except (Unavailable, InvalidConfiguration) as error:
        reset.unreached = error
        return None


async def _plan_places(app: Extensible, opened: OpenedEngines, reset: Reset) -> None:
    store = opened.store
    successor = Successor(store, app.name)
    if url := await successor.read():
        reset.confirmed.append(f"this engine replaces {url}, to which its data was moved")
        reset.writes.append(successor.delete)
    engine = opened.engines[0]
    record = PlaceRecord(store, app.name)
    if isinstance(engine, HasPlace) and (recorded := await record.read()):
        found = await engine.place()
        if not found.continues(recorded):
            reset.confirmed.append(f"this engine replaces the original, which was {recorded}")
            reset.writes.append(partial(record.write, found))
    # A restored engine lists the nodes that were running during the backup.
    is_in_use = not reset.confirmed and bool((await store.scan(f"{app.name}/member/", limit=1)).entries)
    for tables in app.declared(BaseTables).values():
        await _plan_database(app.name, store, tables, reset, is_in_use=is_in_use)


async def _plan_database(
    app: str, store: Store, tables: BaseTables, reset: Reset, *, is_in_use: bool
) -> None:
    record = PlaceRecord(store, app, tables.name)
    database = EngineRecord(tables._connector, tables._source)
    recorded = await record.read()
    if recorded is None or (await run_once(tables._connector, database.place)).continues(recorded):
        return
    if is_in_use:
        raise Conflict(
            f"nodes are running on this engine with another database {tables.name!r} ({recorded}), "
            "or stopped only a moment ago. Nothing was changed",
            hint="if this database replaces theirs, stop them first; for staging, set COTERIE_ENGINE to an "
            "empty engine of its own",
        )

    async def write() -> None:
        claim = partial(database.claim_place, entropy=SystemEntropy())
        await record.write(await run_once(tables._connector, claim))

    reset.confirmed.append(f"the database {tables.name!r} replaces the original, which was {recorded}")
    reset.writes.append(write)


async def _plan_forgetting(app: Extensible, reset: Reset) -> None:
    for tables in app.declared(BaseTables).values():
        record = EngineRecord(tables._connector, tables._source)
        engine = await run_once(tables._connector, record.read)
        if engine is not None:
            reset.forgotten[tables._source] = engine.url
            reset.writes.append(partial(run_once, tables._connector, record.delete))
