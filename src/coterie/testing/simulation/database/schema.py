"""Creates a program's tables in a simulated database."""

import asyncio
import inspect
from importlib import import_module
from unittest.mock import patch

from coterie._core.node import App
from coterie._core.sql.tables import BaseTables
from coterie.errors import NotRunning

from ...declarations import SimulationDeclarations
from ..host import django_project


async def create_schema(app: App, url: str) -> None:
    """Create the tables of `app`, and Coterie's own. Call it on a host, with that host's copy of the app.

    `url` leads to the simulated database, as the program's own connections do.
    """
    # Otherwise Django's `migrate` would prepare an engine.
    with patch.object(app._presence.framework, "check_engine", _refuse_engine):
        await _create_tables(app, url)


def _refuse_engine() -> None:
    raise NotRunning("a simulation has no engine while it creates the schema", hint="use only SQL here")


async def _create_tables(app: App, url: str) -> None:
    create = app.state(SimulationDeclarations).schema
    if create is None:
        await asyncio.to_thread(_migrate)
    elif inspect.iscoroutinefunction(create):
        await create(url)
    else:
        await asyncio.to_thread(create, url)
    for tables in app.declared(BaseTables).values():
        connector = tables._connector
        if connector.is_async:
            await connector.bridged(connector.create_tables)
        else:
            await asyncio.to_thread(connector.create_tables)


def _migrate() -> None:
    """Run the migrations, if the program is a Django project."""
    if not django_project.is_set_up():
        return
    call_command = import_module("django.core.management").call_command
    for alias, options in import_module("django.conf").settings.DATABASES.items():
        if not options.get("ENGINE", "dummy").endswith("dummy"):
            call_command("migrate", database=alias, run_syncdb=True, verbosity=0)
