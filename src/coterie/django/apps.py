"""The Django application configuration for `coterie.django`."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from typing import Any

from django.apps import AppConfig
from django.conf import settings
from django.core.management import CommandError
from django.db.models.signals import pre_migrate
from django.utils.module_loading import autodiscover_modules

from coterie._core.node.default_engine import require_engine
from coterie._core.node.settings import configured, resolve
from coterie.errors import CoterieError, InvalidConfiguration, NotRunning

from .project import SIMULATED, app, app_name, db

__all__ = ["CoterieConfig"]


class CoterieConfig(AppConfig):
    """Imports the `tasks.py` of each installed app."""

    name = "coterie.django"
    label = "coterie"
    verbose_name: str = "Coterie"

    def __init__(self, *args: Any, **options: Any) -> None:
        _hand_over_to_simulator(sys.argv[1:])
        super().__init__(*args, **options)
        self._needs_worker = _uses_celery()
        if self._needs_worker:  # Register the transport now, because other apps may send while they load.
            import_module("coterie.celery")

    def declare_celery_worker(self) -> None:
        """Declare the `CeleryWorker`, if the project needs one. Idempotent."""
        if self._needs_worker:
            import_module(f"{self.name}.celery").declare_worker(getattr(settings, "COTERIE_CELERY", ""))
            self._needs_worker = False

    def ready(self) -> None:
        if app.name != app_name():
            raise InvalidConfiguration(
                "coterie.django was imported before the setting COTERIE_APP was known",
                hint="import it later, and not in the settings",
            )
        pre_migrate.connect(_before_migrate, sender=self)
        autodiscover_modules("tasks")
        self.declare_celery_worker()
        # Register the transport anyway. If Celery does use coterie://, the transport reports what is missing.
        if "celery" in sys.modules:
            import_module("coterie.celery")
        backend = f"{self.name}.backend"  # Import it only if used, since it needs Django 6.
        if any(each["BACKEND"].startswith(backend) for each in getattr(settings, "TASKS", {}).values()):
            import_module(backend).declare_queues()


def _before_migrate(*, using: str, plan: Sequence[Any] = (), verbosity: int = 1, **_: Any) -> None:
    """Migrate the engine first, so that nothing is applied if it refuses. An empty engine gets its schema."""
    if using != db.name:
        return
    try:
        app.presence.check_engine()
    except NotRunning:  # Tests and simulations bring their own engines.
        return
    pending = {each.name for each, backwards in plan if each.app_label == "coterie" and not backwards}
    is_from_0_2 = "0003_engine" in pending and "0001_initial" not in pending
    try:
        with ThreadPoolExecutor(1) as thread:  # The calling thread may have an event loop.
            thread.submit(asyncio.run, _migrate_engine(verbosity, is_from_0_2=is_from_0_2)).result()
    except CoterieError as error:
        raise CommandError(f"Coterie cannot prepare its engine: {error}") from error


async def _migrate_engine(verbosity: int, *, is_from_0_2: bool) -> None:
    from coterie._ops.migrations.runner import lacks_schema, migrate

    def report(line: str) -> None:
        if verbosity:
            print(f"  Coterie: {line}", flush=True)

    config = configured(app, resolve({}, os.environ, extensions=app.extensions, strict=False)[0])
    if is_from_0_2 and await lacks_schema(app, config):
        require_engine(app, config)  # If the old file is here, this says how to move it.
        raise InvalidConfiguration(
            f"this project has used Coterie 0.2, but its engine is empty. By default, 0.2 kept its runs in "
            f".coterie/{app.name}.db",
            hint="run `manage.py migrate` where that file is, to learn how to move it. To begin without "
            "those runs, run `manage.py coterie migrate` first",
        )
    await migrate(app, config, report)


def _uses_celery() -> bool:
    """Return whether Celery's broker is Coterie, according to the environment or Django's settings."""
    urls = (getattr(settings, name, "") for name in ("CELERY_BROKER_URL", "BROKER_URL"))
    if url := os.environ.get("CELERY_BROKER_URL") or next(filter(None, urls), ""):
        return str(url).startswith(("coterie://", "coterie+"))
    # With this setting, Celery is configured outside Django's settings.
    return hasattr(settings, "COTERIE_CELERY")


def _hand_over_to_simulator(words: list[str]) -> None:
    """Replace a `manage.py coterie sim` process with `coterie sim`, which loads the project in isolation.

    Django would otherwise first run each `models.py` and `AppConfig.ready`, which could reach the real
    database.
    """
    if words[:1] == ["coterie"] and "sim" in words and (words[1] == "sim" or words[1].startswith("-")):
        os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)
        options = words[words.index("sim") + 1 :]
        os.execv(sys.executable, [sys.executable, "-m", "coterie", "sim", SIMULATED, *options])  # noqa: S606
