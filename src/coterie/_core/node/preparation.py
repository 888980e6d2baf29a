"""Prepares an engine that is the application's own database, as part of that database's migrations."""

from __future__ import annotations

import os

from ..ports import mask_url
from ..system import SystemClock, SystemEntropy
from .engines import open_engine
from .extensions import Extensible
from .settings import configured, resolve

__all__ = ["prepare_engine"]


async def prepare_engine(app: Extensible, database_url: str) -> None:
    """Create the engine's schema, if the app's engine has the same address as `database_url`."""
    config, _ = resolve({}, os.environ, extensions=app.extensions, strict=False)
    config = configured(app, config)
    url = config.store or config.engine_url(app.name)
    if _address(url) == _address(database_url):
        engine = await open_engine(url, clock=SystemClock(), entropy=SystemEntropy())
        await engine.close()


def _address(url: str) -> str:
    return mask_url(url).partition("://")[2]
