"""Finds the pending migrations of an app's engines, and applies them. Nodes never import this module.

Records keep their format, so only PostgreSQL's schema has anything to migrate.
"""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial

from coterie._core.cluster.releases import check_nodes
from coterie._core.engines import find_storage, load_reference
from coterie._core.kernel.declarations import Declarations
from coterie._core.kernel.settings.config import NodeConfig
from coterie._core.node.default_engine import default_file, require_engine
from coterie._core.node.engines import open_engine
from coterie._core.ports.engine import SchemaMigrations, SchemaPlan
from coterie._core.ports.store import Commit, Store
from coterie._core.storage.reading import read_all
from coterie._core.storage.versions import check_markers, markers, markers_prefix, verify_markers
from coterie._core.system import SystemClock, SystemEntropy


async def pending_migrations(app: Declarations, config: NodeConfig) -> list[str]:
    """Describe the pending migrations, and create nothing. Raises `CorruptData` as `migrate` does."""
    if not has_engine(app, config):
        return []
    await _check_data(app, config)
    plans = [await schema.plan() for schema in _schemas(app, config).values()]
    return [description for plan in plans for description in plan.descriptions]


async def lacks_schema(app: Declarations, config: NodeConfig) -> bool:
    """Return whether the engine keeps its data in tables, and they have not been created yet."""
    schema = _schemas(app, config).get(_store_url(app, config))
    return schema is not None and (await schema.plan()).is_empty


async def schema_script(app: Declarations, config: NodeConfig) -> str:
    """Return the SQL of the engines' pending migrations, or an empty string."""
    plans = [await schema.plan() for schema in _schemas(app, config).values()]
    return "\n".join(plan.sql for plan in plans if plan.sql)


async def migrate(app: Declarations, config: NodeConfig, report: Callable[[str], object]) -> list[str]:
    """Apply the pending migrations, and return their descriptions.

    Changes nothing if it raises `CorruptData`, because the data is too old or too new, or
    `InvalidConfiguration`, because a node is too old.
    """
    applied: list[str] = []
    if not has_engine(app, config):
        return applied
    await _check_data(app, config, report)
    for schema in _schemas(app, config).values():
        descriptions = (await schema.plan()).descriptions
        if descriptions:
            report(f"Applying {'; '.join(descriptions)}")
            await schema.apply(report)
            applied += descriptions
    async with _open_store(app, config) as store:
        if store is not None and await verify_markers(store, app.name):
            await store.commit(Commit(markers(app.name)))
    return applied


def has_engine(app: Declarations, config: NodeConfig) -> bool:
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


async def _check_data(
    app: Declarations, config: NodeConfig, report: Callable[[str], object] = lambda _: None
) -> None:
    """Check that this release may use the engine's data, and create nothing."""
    schema = _schemas(app, config).get(_store_url(app, config))
    plan = SchemaPlan() if schema is None else await schema.plan()
    if schema is not None and plan.descriptions:  # The engine cannot be opened before the migration.
        if found := await schema.read(markers_prefix(app.name)):
            check_markers(app.name, found)
        await check_nodes(schema.read, app.name, report)
    elif not plan.is_empty:
        async with _open_store(app, config) as store:
            if store is not None and await verify_markers(store, app.name):
                await check_nodes(partial(read_all, store), app.name, report)


@asynccontextmanager
async def _open_store(app: Declarations, config: NodeConfig) -> AsyncIterator[Store | None]:
    """Open the engine, which creates its tables if it has none."""
    engine = await open_engine(
        _store_url(app, config), clock=SystemClock(), entropy=SystemEntropy(), data_loss=config.data_loss
    )
    try:
        yield engine.store
    finally:
        await engine.close()
