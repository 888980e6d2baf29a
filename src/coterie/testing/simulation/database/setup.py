"""Gives the universes of a program their SQLite files, and PostgreSQL and Redis if it uses their drivers."""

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
"""The migrations of a large project take far longer than a universe. This only ends an endless loop."""


class Templates(NamedTuple):
    """The data with which universes begin."""

    postgres: DatabaseTemplate | None
    """None if the program needs no PostgreSQL."""
    sqlite: dict[str, bytes]


def make_template(trial: Trial, app: App) -> Templates:
    """Create the program's tables.

    The tables are created in a universe, so that the program's own connections lead to the template.
    """
    template = Templates(None if sys.modules.keys().isdisjoint(DRIVERS) else DatabaseTemplate(), {})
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
        if (error := world.host(_SETUP).processes[0].error) is not None:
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
    """Run the host `db` within the block, on a copy of `template`; or `in_place`, to fill that."""
    attach(stage, template.sqlite)
    with closing(Patches()) as patches:
        fake_redis.patch(patches)
        refuse_others(patches, () if template.postgres is None else DRIVERS)
        if template.postgres is not None:
            server = PostgresServer(template.postgres, in_place=in_place)
            stage.database = SimulatedDatabase(stage.world, server, stage.aim, stage.writes)
            patches.on_close(stage.database.close)
            Drivers(stage.database, patches)
            await stage.world.start(HOST, stage.database.main)
        yield
