"""Chooses the engine of an app that names none, from the SQL databases that it declares.

The relay moves committed rows out of those databases. So if one of them is on a server, the engine must not
silently be a local file, which a container loses at its next deployment.
"""

from __future__ import annotations

import dataclasses

from ..errors import InvalidConfiguration
from ..kernel.declarations import Declarations
from ..kernel.settings.config import NodeConfig
from ..sql import BaseTables, Dialect

__all__ = ["default_engine_source", "require_engine", "with_default_engine"]


def with_default_engine(app: Declarations, config: NodeConfig) -> NodeConfig:
    """Return `config` with the engine that a database supplies, unless it already names one."""
    if config.engine:
        return config
    for tables in app.declared(BaseTables).values():
        url = tables.connector.default_engine()
        if url:
            return dataclasses.replace(config, engine=url)
    return config


def require_engine(app: Declarations, config: NodeConfig) -> None:
    """Raise `InvalidConfiguration` if the app has no engine. Call it before opening one."""
    tables = _needing_engine(app, config)
    if tables is not None:
        raise InvalidConfiguration(
            f"no engine is named. The database {tables.name!r} is on a server, so Coterie will not move its "
            "tasks into a local file by default",
            hint="set COTERIE_ENGINE for all processes: to postgresql://..., which may be your own database, "
            f"or, on a single machine that keeps its disk, to {config.engine_url(app.name)}",
        )


def default_engine_source(app: Declarations, config: NodeConfig) -> tuple[str, str]:
    """Return the URL of the engine of a `configured` app that names none, and where that URL comes from."""
    if _needing_engine(app, config) is not None:
        return "", "no default: name an engine"
    url = config.engine_url(app.name)
    for tables in app.declared(BaseTables).values():
        if tables.connector.default_engine() == url:
            return url, f"the database {tables.name!r}"
    return url, "default"


def _needing_engine(app: Declarations, config: NodeConfig) -> BaseTables | None:
    """Return a database on a server whose outbox would be drained into the default file, if there is one."""
    if config.engine or (config.store and config.events):
        return None
    for tables in app.declared(BaseTables).values():
        if tables.connector.dialect is not Dialect.SQLITE:
            return tables
    return None
