"""Chooses the engine of an app that names none, from the SQL databases that it declares.

The relay moves committed rows out of those databases. So if one of them is on a server, the engine must not
silently be a local file, which a container loses at its next deployment.
"""

import dataclasses
from pathlib import Path

from ..errors import InvalidConfiguration
from ..kernel.declarations import Declarations
from ..kernel.settings.config import NodeConfig
from ..sql.connector import Connectors, Dialect


def with_default_engine(app: Declarations, config: NodeConfig) -> NodeConfig:
    """Return `config` with the engine that a database supplies, unless it already names one."""
    if config.engine:
        return config
    for connector in app.state(Connectors).values():
        url = connector.default_engine()
        if url:
            return dataclasses.replace(config, engine=url)
    return config


def require_engine(app: Declarations, config: NodeConfig) -> None:
    """Raise `InvalidConfiguration` if the app has no engine. Call it before opening one."""
    name = _needing_engine(app, config)
    if name is not None:
        raise InvalidConfiguration(
            f"no engine is configured. The database {name!r} is on a server, so Coterie will not move its "
            "tasks into a local file by default",
            hint="set COTERIE_ENGINE for all processes: to postgresql://..., which may be your own database, "
            f"or, on a single machine that keeps its disk, to {config.engine_url(app.name)}",
        )


def default_file(app: Declarations, config: NodeConfig) -> Path:
    """Return the SQLite file that is the engine of an app that has no other."""
    return Path(config.data, f"{app.name}.db").absolute()


def default_engine_source(app: Declarations, config: NodeConfig) -> tuple[str, str]:
    """Return the URL of the engine of a `configured` app that names none, and where that URL comes from."""
    if _needing_engine(app, config) is not None:
        return "", "no default: name an engine"
    url = config.engine_url(app.name)
    for name, connector in app.state(Connectors).items():
        if connector.default_engine() == url:
            return url, f"the database {name!r}"
    return url, "default"


def _needing_engine(app: Declarations, config: NodeConfig) -> str | None:
    """Return the name of a database on a server whose outbox would be drained into the default file."""
    if config.engine or (config.store and config.events):
        return None
    for name, connector in app.state(Connectors).items():
        if connector.dialect is not Dialect.SQLITE:
            return name
    return None
