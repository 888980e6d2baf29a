"""Makes Django's `migrate` include Coterie's own migrations. Only that command imports this module."""

from __future__ import annotations

import asyncio
import dataclasses
import os
from collections.abc import Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from functools import partial
from typing import TypeAlias

from django.core.management import CommandError
from django.db import connections, transaction
from django.db.migrations import Migration

from coterie._core.node.default_engine import default_file
from coterie._core.node.engines import open_checked_engines
from coterie._core.node.settings import configured, resolve
from coterie._core.sql.engine_record import EngineIdentity, EngineRecord, engine_id, run_once
from coterie._core.system import SystemClock, SystemEntropy
from coterie._ops.migrations.format_5.records import convert_outbox_row
from coterie._ops.migrations.runner import lacks_schema, migrate
from coterie.errors import CoterieError, InvalidConfiguration

from .models import Outbox
from .project import app, db

__all__ = ["Plan", "migrate_engine", "migrate_outbox", "record_engine"]

Plan: TypeAlias = Sequence[tuple[Migration, bool]]
"""The migrations that one `migrate` command applies, each with whether it is applied backwards."""


def migrate_engine(plan: Plan, verbosity: int) -> None:
    """Migrate the engine, or create its schema. `plan` lists what Django is about to apply."""
    _run(_migrate_engine(verbosity, is_from_0_2=_is_from_0_2(plan)))


def record_engine(plan: Plan) -> None:
    """After an upgrade from 0.2, record the engine that was migrated, as a node of 0.3 would have done.

    Whoever then changes to the default engine, but forgets `data copy`, gets an error and loses no runs.
    """
    if _is_from_0_2(plan):
        _run(_record_engine())


def migrate_outbox() -> None:
    """Convert the Celery messages of 0.2.

    This is not a Django migration, which would run only once: an old web process may add more rows.
    """
    if Outbox._meta.db_table not in connections[db.name].introspection.table_names():  # noqa: SLF001 - public in Django
        return
    rows = Outbox.objects.using(db.name).exclude(body=None)
    with transaction.atomic(db.name):  # Behind PgBouncer, a cursor works only within a transaction.
        for id_, body in rows.values_list("id", "body").iterator(chunk_size=100):
            converted = convert_outbox_row(body, app.payload_hook)
            if converted is not None:
                rows.filter(id=id_).update(body=converted)


def _is_from_0_2(plan: Plan) -> bool:
    names = {each.name for each, backwards in plan if each.app_label == "coterie" and not backwards}
    return "0003_engine" in names and "0001_initial" not in names


def _run(work: Coroutine[object, object, None]) -> None:
    try:
        with ThreadPoolExecutor(1) as thread:  # The calling thread may have an event loop.
            thread.submit(asyncio.run, work).result()
    except CoterieError as error:
        raise CommandError(f"Coterie cannot prepare its engine: {error}") from error


async def _record_engine() -> None:
    named, _ = resolve({}, os.environ, extensions=app.extensions, strict=False)
    url = named.store or named.engine
    if not url:
        return
    entropy = SystemEntropy()
    async with AsyncExitStack() as stack:
        config = configured(app, named)
        opened = await open_checked_engines(app.name, config, stack, clock=SystemClock(), entropy=entropy)
        engine = EngineIdentity.of(await engine_id(opened.store, app.name, entropy), url)
    record = EngineRecord(db.connector, db.source)
    await run_once(db.connector, partial(record.claim, engine=engine))


async def _migrate_engine(verbosity: int, *, is_from_0_2: bool) -> None:
    def report(line: str) -> None:
        if verbosity:
            print(f"  Coterie: {line}", flush=True)

    named, _ = resolve({}, os.environ, extensions=app.extensions, strict=False)
    config = configured(app, named)
    file = default_file(app, config)
    leaves_file_behind = config.engine != named.engine and file.exists()
    if is_from_0_2 and (leaves_file_behind or await lacks_schema(app, config)):
        file_url = dataclasses.replace(config, engine="").engine_url(app.name)
        raise InvalidConfiguration(
            f"the engine is now PostgreSQL, but by default, Coterie 0.2 kept its runs in {file}",
            hint="to move them, run `manage.py migrate` and `manage.py coterie data copy postgresql://...` "
            f"where that file is, with COTERIE_ENGINE={file_url} set. To begin without them, delete the "
            "file, and run `manage.py coterie migrate` first",
        )
    await migrate(app, config, report)
