"""Sets up a simulation's SQLite files, and its PostgreSQL and Redis if the program uses their drivers."""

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
from ..program.stage import Stage, trials_of
from ..program.trial import Trial
from ..universes.forks import run_forked
from ..universes.universe import UniverseRequest, UniverseSettings, Verdict
from ..world import World
from . import fake_redis
from .drivers import DRIVERS, Drivers, refuse_others
from .host import HOST, SETUP_HOST, URL, SimulatedDatabase
from .schema import create_schema
from .server import DatabaseTemplate, PostgresServer
from .sqlite import attach

_SETUP_LIMITS = UniverseSettings(timeout_s=3600.0)
"""A generous time limit for creating the tables, because a large project's migrations are slow."""


class Templates(NamedTuple):
    """The initial database contents, which each simulation copies."""

    postgres: DatabaseTemplate | None
    """The PostgreSQL data directory, or None if the program has imported no PostgreSQL driver."""
    sqlite: dict[str, bytes]
    names: dict[str, bytes]
    """The name under which each app has connected to its PostgreSQL database, by the name of the app."""


def make_template(trial: Trial, app: App) -> Templates:
    """Create the program's tables.

    This runs in a simulation, so that the program's own connections are redirected to the template.
    """
    uses_postgres = not sys.modules.keys().isdisjoint(DRIVERS)
    trials = trials_of(trial, app)
    template = Templates(DatabaseTemplate() if uses_postgres else None, {}, {})
    has_tables = any(
        each.state(SimulationDeclarations).schema or each.declared(BaseTables) for _, each in trials
    )
    if not (template.postgres or has_tables or django_project.is_set_up()):
        return template

    async def fill(world: World) -> tuple[dict[str, bytes], dict[str, bytes]]:
        first = Stage(world, trial, app)
        for its_trial, other in trials[1:]:
            Stage(world, its_trial, other, (), first)
        async with own_database(first, template, in_place=True):
            for stage in reversed(first.apps):  # The default SQLite file keeps the tables of the first app.
                world.sqlite.reset_default()
                await _create_tables(stage, URL if template.postgres else sqlite_files.URL)
        return world.sqlite.contents(), {} if first.database is None else first.database.names

    result = run_forked(fill, UniverseRequest(seed=0), _SETUP_LIMITS)
    if result.verdict is not Verdict.OK:
        trace = "" if result.promise == "Refused" else f"\n{without_simulator(result.detail)}"
        raise InvalidConfiguration(f"the tables could not be created: {result.message}{trace}")
    sqlite, names = result.value
    return template._replace(sqlite=sqlite, names=names)


async def _create_tables(stage: Stage, url: str) -> None:
    world = stage.world
    host = _setup_host(stage)

    async def create() -> None:
        await create_schema(load_app(stage.engine, stage.trial.app), url)

    await world.start(host, create)
    await world.wait(host)
    if world.loop.refusals:
        raise world.loop.refusals[0]
    error = world.host(host).processes[0].error
    if error is not None:
        raise error


def _setup_host(stage: Stage) -> str:
    return SETUP_HOST if stage is stage.apps[0] else f"{stage.app.name}-{SETUP_HOST}"


@asynccontextmanager
async def own_database(stage: Stage, template: Templates, *, in_place: bool = False) -> AsyncGenerator[None]:
    """Provide the databases within the block, as copies of `template`. With `in_place`, fill the template."""
    attach(stage, template.sqlite)
    with closing(Patches()) as patches:
        fake_redis.patch(patches)
        refuse_others(patches, () if template.postgres is None else DRIVERS)
        if template.postgres is not None:
            others = stage.apps[1:]
            server = PostgresServer(template.postgres, [each.app.name for each in others], in_place=in_place)
            apps = {host: each.app.name for each in others for host in (*each.nodes, _setup_host(each))}
            stage.database = SimulatedDatabase(stage.world, server, stage.injector, stage.writes, apps)
            stage.database.names.update(template.names)
            patches.on_close(stage.database.close)
            Drivers(stage.database, patches)
            await stage.world.start(HOST, stage.database.main)
        yield
