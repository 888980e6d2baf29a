"""Makes Django's `migrate` include Coterie's own migrations. Only that command imports this module."""

import asyncio
import os
from collections.abc import Coroutine
from concurrent.futures import ThreadPoolExecutor

from django.core.management import CommandError
from django.db import connections
from django.db.migrations.loader import MigrationLoader

from coterie._core.kernel.command_line import CommandLine
from coterie._core.kernel.settings.config import NodeConfig
from coterie._core.node.default_engine import default_file
from coterie._core.node.settings import configured, resolve
from coterie._core.ports.engine import UPGRADE_THROUGH_0_3
from coterie._ops.migrations import lacks_schema, migrate, pending_migrations
from coterie.errors import CoterieError, InvalidConfiguration, NotRunning

from .project import app, db, framework


def migrate_engine(using: str, verbosity: int) -> None:
    """Migrate the engine, or create its schema, before Django migrates the database `using`."""
    if _includes_engine(using):
        _run(_migrate_engine(_pending_in_django(using), verbosity))


def _pending_in_django(using: str) -> set[str]:
    """Return the names of Coterie's unapplied migrations, also if this command will not apply them."""
    loader = MigrationLoader(connections[using])
    unapplied = loader.graph.nodes.keys() - loader.applied_migrations.keys()
    return {name for label, name in unapplied if label == "coterie"}


def pending_in_engine(using: str) -> list[str]:
    """Describe what `migrate` would do to the engine, and change nothing."""

    async def pending() -> list[str]:
        return await pending_migrations(app, configured(app, _named_settings()))

    return _run(pending()) if _includes_engine(using) else []


def _includes_engine(using: str) -> bool:
    if using != db.name:
        return False
    try:
        framework.check_engine()
    except NotRunning:  # Tests and simulations bring their own engines.
        return False
    framework.before_connect()
    return True


def _run[T](work: Coroutine[object, None, T]) -> T:
    try:
        # The calling thread may have an event loop.
        with app.state(CommandLine).rewriting_hints(), ThreadPoolExecutor(1) as thread:
            return thread.submit(asyncio.run, work).result()
    except CoterieError as error:
        raise CommandError(f"Coterie cannot prepare its engine: {error}") from error


def _named_settings() -> NodeConfig:
    config, _ = resolve({}, os.environ, app=app, strict=False)
    return config


async def _migrate_engine(pending: set[str], verbosity: int) -> None:
    def report(line: str) -> None:
        if verbosity:
            print(f"  Coterie: {line}", flush=True)

    named = _named_settings()
    config = configured(app, named)
    file = default_file(app, config)
    # The engine cannot refuse data of the old format if that is in a file which used to be the default.
    leaves_file_behind = config.engine != named.engine and file.exists()
    has_old_format = "0003_engine" in pending and "0001_initial" not in pending
    if has_old_format and (leaves_file_behind or await lacks_schema(app, config)):
        raise InvalidConfiguration(
            f"this database was last migrated by Coterie 0.2, which by default kept its runs in {file}",
            hint=UPGRADE_THROUGH_0_3,
        )
    await migrate(app, config, report)
