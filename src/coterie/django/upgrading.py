"""Makes Django's `migrate` include Coterie's own migrations. Only that command imports this module."""

from __future__ import annotations

import asyncio
import dataclasses
import os
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from typing import cast

from django.apps.registry import Apps
from django.core.management import CommandError
from django.db import connections, transaction
from django.db.migrations import Migration, RunPython

from coterie._core.kernel.settings.config import NodeConfig
from coterie._core.node.default_engine import default_file
from coterie._core.node.engines import open_checked_engines
from coterie._core.node.settings import configured, resolve
from coterie._core.sql.engine_record import EngineIdentity, engine_identity
from coterie._core.system import SystemClock, SystemEntropy
from coterie._ops.migrations.format_5.records import convert_outbox_row
from coterie._ops.migrations.runner import lacks_schema, migrate
from coterie.errors import CoterieError, InvalidConfiguration

from .models import Outbox
from .project import app, db

__all__ = ["migrate_engine", "migrate_outbox"]


def migrate_engine(plan: Sequence[tuple[Migration, bool]], verbosity: int) -> None:
    """Migrate the engine, or create its schema. `plan` lists what Django is about to apply."""
    pending = {each.name: each for each, backwards in plan if each.app_label == "coterie" and not backwards}
    try:
        with ThreadPoolExecutor(1) as thread:  # The calling thread may have an event loop.
            thread.submit(asyncio.run, _migrate_engine(pending, verbosity)).result()
    except CoterieError as error:
        raise CommandError(f"Coterie cannot prepare its engine: {error}") from error


def migrate_outbox() -> None:
    """Convert the Celery messages of 0.2.

    This is not a Django migration, which would run only once: an old web process may add more rows.
    """
    if Outbox._meta.db_table not in connections[db.name].introspection.table_names():
        return
    rows = Outbox.objects.using(db.name).exclude(body=None)
    with transaction.atomic(db.name):  # Behind PgBouncer, a cursor works only within a transaction.
        for id_, body in rows.values_list("id", "body").iterator(chunk_size=100):
            converted = convert_outbox_row(body, app._payload_hook)
            if converted is not None:
                rows.filter(id=id_).update(body=converted)


async def _migrate_engine(pending: Mapping[str, Migration], verbosity: int) -> None:
    def report(line: str) -> None:
        if verbosity:
            print(f"  Coterie: {line}", flush=True)

    named, _ = resolve({}, os.environ, extensions=app._extensions, strict=False)
    config = configured(app, named)
    file = default_file(app, config)
    leaves_file_behind = config.engine != named.engine and file.exists()
    is_from_0_2 = "0003_engine" in pending and "0001_initial" not in pending
    if is_from_0_2 and (leaves_file_behind or await lacks_schema(app, config)):
        file_url = dataclasses.replace(config, engine="").engine_url(app.name)
        raise InvalidConfiguration(
            f"the engine is now PostgreSQL, but by default, Coterie 0.2 kept its runs in {file}",
            hint="to move them, run `manage.py migrate` and `manage.py coterie data copy postgresql://...` "
            f"where that file is, with COTERIE_ENGINE={file_url} set. To begin without them, delete the "
            "file, and run `manage.py coterie migrate` first",
        )
    await migrate(app, config, report)
    if is_from_0_2 and (named.store or named.engine):
        _record_engine_in(pending["0003_engine"], await _identity(config))


async def _identity(config: NodeConfig) -> EngineIdentity:
    entropy = SystemEntropy()
    async with AsyncExitStack() as stack:
        opened = await open_checked_engines(app.name, config, stack, clock=SystemClock(), entropy=entropy)
        return await engine_identity(opened.store, app.name, config.store or config.engine, entropy)


def _record_engine_in(migration: Migration, engine: EngineIdentity) -> None:
    """Make the migration that creates `coterie_engine` also record `engine`, in the same transaction.

    Whoever then changes to the default engine, but forgets `data copy`, gets an error and loses no runs.
    Django's `contenttypes` adds operations to a planned migration in the same way.
    """

    def record(apps: Apps, _schema_editor: object) -> None:
        rows = apps.get_model("coterie", "Engine").objects.using(db.name)
        rows.create(source=db._source, engine_id=engine.id, url=engine.url)

    operations = cast("list[object]", migration.operations)  # Each instance has its own list.
    operations.append(RunPython(record))
