"""Sets up a simulation's SQLite files, and its PostgreSQL and Redis if the program uses their drivers."""

from __future__ import annotations

import sys
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, closing
from typing import NamedTuple

from coterie._core.node import App
from coterie._core.sql.tables import BaseTables
from coterie.errors import InvalidConfiguration

from ...declarations import SimulationDeclarations
from ..errors import without_simulator
from ..host import django_project, sqlite_files
from ..host.patches import Patches
from ..nodes import load_app
from ..program.stage import Stage
from ..program.trial import Trial
from ..universes.forks import run_forked
from ..universes.universe import UniverseRequest, UniverseSettings, Verdict
from ..world import World
from . import fake_redis
from .drivers import DRIVERS, Drivers, refuse_others
from .host import HOST, URL, SimulatedDatabase
from .schema import create_schema
from .server import DatabaseTemplate, PostgresServer
from .sqlite import attach

__all__ = ["make_template", "own_database"]

_SETUP = "setup"
_SETUP_LIMITS = UniverseSettings(timeout_s=3600.0)
"""A generous time limit for creating the tables, because a large project's migrations are slow."""


class Templates(NamedTuple):
    """The initial database contents, which each simulation copies."""

    postgres: DatabaseTemplate | None
    """The PostgreSQL data directory, or None if the program has imported no PostgreSQL driver."""
    sqlite: dict[str, bytes]


def make_template(trial: Trial, app: App) -> Templates:
    """Create the program's tables.

    This runs in a simulation, so that the program's own connections are redirected to the template.
    """
    uses_postgres = not sys.modules.keys().isdisjoint(DRIVERS)
    template = Templates(DatabaseTemplate() if uses_postgres else None, {})
    if not (
        template.postgres
        or app.state(SimulationDeclarations).schema
        or app.declared(BaseTables)
        or django_project.is_set_up()
    ):
        return template

    async def fill(world: World) -> dict[str, bytes]:
        stage = Stage(world, trial, app)

        async def create() -> None:
            await create_schema(
                load_app(stage.engine, trial.app), URL if template.postgres else sqlite_files.URL
            )

        async with own_database(stage, template, in_place=True):
            await world.start(_SETUP, create)
            await world.wait(_SETUP)
        if world.loop.refusals:
            raise world.loop.refusals[0]
        error = world.host(_SETUP).processes[0].error
        if error is not None:
            raise error
        return world.sqlite.contents()

    result = run_forked(fill, UniverseRequest(seed=0), _SETUP_LIMITS)
    if result.verdict is not Verdict.OK:
        trace = "" if result.promise == "Refused" else f"\n{without_simulator(result.detail)}"
        raise InvalidConfiguration(f"the tables could not be created: {result.message}{trace}")
    return template._replace(sqlite=result.value)


@asynccontextmanager
async def own_database(
    stage: Stage, template: Templates, *, in_place: bool = False
) -> AsyncGenerator[None, None]:
    """Provide the databases within the block, as copies of `template`. With `in_place`, fill the template."""
    attach(stage, template.sqlite)
    with closing(Patches()) as patches:
        fake_redis.patch(patches)
        refuse_others(patches, () if template.postgres is None else DRIVERS)
        if template.postgres is not None:
            server = PostgresServer(template.postgres, in_place=in_place)
            stage.database = SimulatedDatabase(stage.world, server, stage.injector, stage.writes)
            patches.on_close(stage.database.close)
            Drivers(stage.database, patches)
            await stage.world.start(HOST, stage.database.main)
        yield
