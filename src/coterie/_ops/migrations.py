"""Finds the pending migrations of an app's engines, and applies them. Nodes never import this module.

The records of the previous release have the current format, so only PostgreSQL's schema has anything to
migrate. See decision 101.
"""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from coterie._core.cluster.members import check_releases, read_members
from coterie._core.engines import find_storage, load_reference
from coterie._core.kernel.declarations import Declarations
from coterie._core.kernel.settings.config import NodeConfig
from coterie._core.node.default_engine import default_file, require_engine
from coterie._core.node.engines import open_engine
from coterie._core.ports.engine import SchemaMigrations
from coterie._core.ports.store import Commit, Store
from coterie._core.storage.versions import markers, predates_markers, verify_markers
from coterie._core.system import SystemClock, SystemEntropy


async def pending_migrations(app: Declarations, config: NodeConfig) -> list[str]:
    """Describe the pending migrations, and create nothing. Raises `CorruptData` as `migrate` does."""
    if not _has_engine(app, config):
        return []
    plans = {url: await schema.plan() for url, schema in _schemas(app, config).items()}
    pending = [description for plan in plans.values() for description in plan.descriptions]
    store_plan = plans.get(_store_url(app, config))
    is_missing = store_plan is not None and store_plan.is_empty
    if not is_missing:  # Opening the engine would create it.
        await _check_data(app, config)
    return pending


async def lacks_schema(app: Declarations, config: NodeConfig) -> bool:
    """Return whether the engine keeps its data in tables, and they have not been created yet."""
    schema = _schemas(app, config).get(_store_url(app, config))
    return schema is not None and (await schema.plan()).is_empty


async def has_older_data(app: Declarations, config: NodeConfig) -> bool:
    """Return whether the engine has data of the app that this release has never used."""
    if not _has_engine(app, config) or await lacks_schema(app, config):
        return False
    async with _open_store(app, config) as store:
        return store is not None and await predates_markers(store, app.name)


async def schema_script(app: Declarations, config: NodeConfig) -> str:
    """Return the SQL of the engines' pending migrations, or an empty string."""
    plans = [await schema.plan() for schema in _schemas(app, config).values()]
    return "\n".join(plan.sql for plan in plans if plan.sql)


async def migrate(app: Declarations, config: NodeConfig, report: Callable[[str], object]) -> list[str]:
    """Apply the pending migrations, and return their descriptions.

    Raises `CorruptData` if the data is too old or too new.
    """
    applied: list[str] = []
    if not _has_engine(app, config):
        return applied
    for schema in _schemas(app, config).values():
        descriptions = (await schema.plan()).descriptions
        if descriptions:
            report(f"Applying {'; '.join(descriptions)}")
            await schema.apply(report)
            applied += descriptions
    await _check_data(app, config, records_release=True)
    return applied


def _has_engine(app: Declarations, config: NodeConfig) -> bool:
    """Return False if the engine is the default file, and that does not exist."""
    if not (config.engine or config.store):
        return default_file(app, config).exists()
    require_engine(app, config)
    return True


def _store_url(app: Declarations, config: NodeConfig) -> str:
    return config.store or config.engine_url(app.name)


def _schemas(app: Declarations, config: NodeConfig) -> dict[str, SchemaMigrations]:
    schemas = {}
    for url in (_store_url(app, config), config.events or config.engine_url(app.name)):
        descriptor = find_storage(url)
        if descriptor.migrations:
            schemas[url] = load_reference(descriptor, descriptor.migrations)(url)
    return schemas


async def _check_data(app: Declarations, config: NodeConfig, *, records_release: bool = False) -> None:
    """Check that this release may use the engine's data."""
    async with _open_store(app, config) as store:
        if store is not None and await verify_markers(store, app.name):
            check_releases(await read_members(store, app.name))
            if records_release:
                await store.commit(Commit(markers(app.name)))


@asynccontextmanager
async def _open_store(app: Declarations, config: NodeConfig) -> AsyncIterator[Store | None]:
    """Open the engine, which creates its tables if it has none."""
    engine = await open_engine(_store_url(app, config), clock=SystemClock(), entropy=SystemEntropy())
    try:
        yield engine.store
    finally:
        await engine.close()
