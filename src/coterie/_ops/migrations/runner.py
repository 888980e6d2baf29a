"""Finds the pending migrations of an app, and applies them in order."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple

from coterie._core.cluster.leases import StoreLease
from coterie._core.concurrency.background import Background
from coterie._core.engines import find_storage, load_reference
from coterie._core.errors import Conflict, CoterieError
from coterie._core.kernel.declarations import Declarations
from coterie._core.kernel.settings.config import NodeConfig
from coterie._core.node.default_engine import default_file, require_engine
from coterie._core.node.engines import open_engine
from coterie._core.node.moved import serve_moved
from coterie._core.ports import Engine, Store
from coterie._core.ports.engine import SchemaMigrations, too_old_to_migrate
from coterie._core.ports.store import ABSENT, Check, Commit, Put
from coterie._core.runs.table_storage import open_storage
from coterie._core.storage.versions import FORMAT, MIGRATING, format_key, stored_format, wrong_format
from coterie._core.system import SystemClock, SystemEntropy

from .editor import Editor, Report
from .format_5.late_runs import convert_late_runs, count_late_runs
from .format_5.migration import migrate_to_format_5

__all__ = ["lacks_schema", "migrate", "pending_migrations", "schema_script"]

_POLL_S = 0.5
_LOCK_S = 10.0
_WAIT_FOR_LOCK_S = 3600.0
_WAIT_FOR_NODES_S = 10.0
"""How long to wait for the leases of killed nodes to expire. An engine that was down starts them anew."""


class _Migration(NamedTuple):
    description: str
    apply: Callable[[Editor], Awaitable[None]]


_MIGRATIONS = {5: _Migration("data 5: runs and Celery messages get the form of 0.3", migrate_to_format_5)}
"""The migrations by the format that they produce. Each starts from the format before."""


async def pending_migrations(app: Declarations, config: NodeConfig) -> list[str]:
    """Describe the pending migrations, and change nothing."""
    if not _has_engine(app, config):
        return []
    plans = {url: await schema.plan() for url, schema in _schemas(app, config).items()}
    pending = [description for plan in plans.values() for description in plan.descriptions]
    plan = plans.get(_store_url(app, config))
    if plan is not None and plan.changes_format:
        return [*pending, "data: any migrations that follow those of the schema"]
    if plan is not None and plan.is_empty:
        return pending
    async with _opened(app, config) as engine:
        numbers = await _pending_formats(engine.store, app)
        if engine.store is not None and not numbers:
            pending += _describe_late_runs(await count_late_runs(engine.store, app.name))
    return pending + [_MIGRATIONS[number].description for number in numbers]


async def lacks_schema(app: Declarations, config: NodeConfig) -> bool:
    """Return whether the engine keeps its data in a schema, and that has not been created yet."""
    schema = _schemas(app, config).get(_store_url(app, config))
    return schema is not None and (await schema.plan()).is_empty


async def schema_script(app: Declarations, config: NodeConfig) -> str:
    """Return the SQL of the engines' pending migrations, or an empty string."""
    plans = [await schema.plan() for schema in _schemas(app, config).values()]
    return "\n".join(f"BEGIN;\n{plan.sql}\nCOMMIT;" for plan in plans if plan.sql)


async def migrate(app: Declarations, config: NodeConfig, report: Report) -> list[str]:
    """Apply the pending migrations, and return their descriptions.

    Raises `Conflict` if nodes are running, and `CorruptData` if the data is too old or too new.
    """
    applied: list[str] = []
    if not _has_engine(app, config):
        return applied
    for schema in _schemas(app, config).values():
        descriptions = (await schema.plan()).descriptions
        if descriptions:
            report(f"Applying {'; '.join(descriptions)}")
            await schema.apply()
            applied += descriptions
    async with _opened(app, config) as engine:
        if engine.store is None:
            return applied
        is_current = not await _pending_formats(engine.store, app)
        store = await serve_moved(engine.store, app.name)
        if is_current:
            editor = Editor(app, store, open_storage(engine, store, app.name), (), report)
            return applied + _describe_late_runs(await convert_late_runs(editor))
        async with _locked(store, app, report) as lock:
            for number in await _pending_formats(store, app):
                await _wait_until_stopped(store, app)
                report(f"Applying {_MIGRATIONS[number].description}")
                await _apply(number, app, engine, store, lock, report=report)
                applied.append(_MIGRATIONS[number].description)
    return applied


async def _apply(
    number: int, app: Declarations, engine: Engine, store: Store, lock: Check, *, report: Report
) -> None:
    old = format_key(app.name, number - 1)
    await store.commit(Commit((Put(old + MIGRATING, b""),), (old,), (lock,)))
    await _wait_until_stopped(store, app)  # A node may have joined just before that commit.
    fence = (lock, Check(old, ABSENT))  # An old node writes its marker whenever it joins.
    try:
        await _MIGRATIONS[number].apply(
            Editor(app, store, open_storage(engine, store, app.name), fence, report)
        )
        await store.commit(Commit((Put(format_key(app.name, number), b""),), (old + MIGRATING,), fence))
    except Conflict as error:
        raise Conflict(
            "an old node or another migration has interrupted this one", hint="stop it, and migrate again"
        ) from error


def _describe_late_runs(count: int) -> list[str]:
    if not count:
        return []
    return [f"runs that an old process has started after the migration: {count:,}"]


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


@asynccontextmanager
async def _opened(app: Declarations, config: NodeConfig) -> AsyncIterator[Engine]:
    engine = await open_engine(_store_url(app, config), clock=SystemClock(), entropy=SystemEntropy())
    try:
        yield engine
    finally:
        await engine.close()


async def _pending_formats(store: Store | None, app: Declarations) -> range:
    found = FORMAT
    if store is not None:
        found = await stored_format(store, app.name) or FORMAT
    if found > FORMAT:
        raise wrong_format(app.name, found)
    if found < FORMAT and found + 1 not in _MIGRATIONS:
        raise too_old_to_migrate(f"the data of the app {app.name!r}", found)
    return range(found + 1, FORMAT + 1)


async def _wait_until_empty(store: Store, prefix: str, timeout_s: float) -> bool:
    for _ in range(round(timeout_s / _POLL_S)):
        if not (await store.scan(prefix, limit=1)).entries:
            return True
        await asyncio.sleep(_POLL_S)
    return False


async def _wait_until_stopped(store: Store, app: Declarations) -> None:
    if not await _wait_until_empty(store, f"{app.name}/member/", _WAIT_FOR_NODES_S):
        raise Conflict(
            f"nodes of the app {app.name!r} are running, so its data was not migrated",
            hint="stop them, and all other programs that use the app",
        )


@asynccontextmanager
async def _locked(store: Store, app: Declarations, report: Report) -> AsyncIterator[Check]:
    """Keep other migrations out, and yield the lock's fence. An app's own locks need the current format."""
    key = f"{app.name}/migration-lock"
    lease = await StoreLease.grant(store, SystemClock(), _LOCK_S)
    background = Background(SystemEntropy().random)
    background.every("renewing the lock of the migration", _LOCK_S / 4, lease.renew)
    try:
        version = ABSENT
        while version == ABSENT:
            try:
                version = await store.commit(Commit((Put(key, b"", lease.id),), checks=(Check(key, ABSENT),)))
            except Conflict:
                report("Waiting for another migration")
                if not await _wait_until_empty(store, key, _WAIT_FOR_LOCK_S):
                    raise Conflict("another migration is still running", hint="wait for it") from None
        yield Check(key, version)
    finally:
        await background.stop()
        with suppress(CoterieError):
            await lease.revoke()
