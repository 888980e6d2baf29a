"""The Django application configuration for `coterie.django`."""

import os
import sys
from contextlib import suppress
from importlib import import_module
from typing import Any

from django.apps import AppConfig
from django.conf import settings
from django.db.models.signals import pre_migrate
from django.utils.module_loading import autodiscover_modules, import_string

from coterie._core.system.signals import obey_sigterm
from coterie.errors import InvalidConfiguration

from .project import SIMULATED, app, app_name, framework


class CoterieConfig(AppConfig):
    """Connects Coterie to the project. Like Celery, it imports each `tasks.py` only where that is needed."""

    name = "coterie.django"
    label = "coterie"
    verbose_name: str = "Coterie"

    def __init__(self, *args: Any, **options: Any) -> None:
        _hand_over_to_simulator(sys.argv[1:])
        super().__init__(*args, **options)
        self._needs_worker = _uses_celery()
        if self._needs_worker:  # Register the transport now, because other apps may send while they load.
            import_module("coterie.celery")

    def declare_celery_worker(self, *, may_wait: bool = False) -> None:
        """Declare the `CeleryWorker`, if the project needs one. Idempotent.

        With `may_wait`, do nothing if the project has yet to import its Celery app.
        """
        if not self._needs_worker:
            return
        integration = import_module(f"{self.name}.celery")
        celery = integration.find_celery_app(getattr(settings, "COTERIE_CELERY", ""))
        if celery is not None:
            integration.declare_worker(celery)
            self._needs_worker = False
        elif not may_wait:
            raise InvalidConfiguration(
                "the project has not imported a Celery app whose broker is coterie://",
                hint='name it as for `celery -A`, in the setting COTERIE_CELERY = "mysite"',
            )

    def ready(self) -> None:
        if app.name != app_name():
            raise InvalidConfiguration(
                "coterie.django was imported before the setting COTERIE_APP was known",
                hint="import it later, and not in the settings",
            )
        obey_sigterm()  # A server or a worker installs its own handler later, and `migrate` never does.
        pre_migrate.connect(_before_migrate, sender=self)
        framework.enable_discovery(then=self.declare_celery_worker)
        self.declare_celery_worker(may_wait=True)
        # Register the transport anyway. If Celery does use coterie://, the transport reports what is missing.
        if "celery" in sys.modules:
            import_module("coterie.celery")
        backend = f"{self.name}.backend"
        if any(_is_derived(each["BACKEND"], backend) for each in settings.TASKS.values()):
            autodiscover_modules("tasks")  # They may declare the backend's queues, with limits.
            import_module(backend).declare_queues()


def _is_derived(path: str, module: str) -> bool:
    """Return whether the class with this dotted path is from `module`, or has a base class from there."""
    with suppress(ImportError):  # Django reports that when the class is used.
        return any(base.__module__ == module for base in import_string(path).__mro__)
    return False


def _before_migrate(*, using: str, verbosity: int, **_: object) -> None:
    """Migrate the engine first, so that nothing is applied if it refuses."""
    from .upgrading import migrate_engine

    migrate_engine(using, verbosity)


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
