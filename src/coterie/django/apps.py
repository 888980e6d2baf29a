"""What Django does for the installed app `coterie.django`."""

from __future__ import annotations

from importlib import import_module

from django.apps import AppConfig
from django.conf import settings
from django.utils.module_loading import autodiscover_modules

from ..errors import InvalidConfiguration
from .project import app, app_name

__all__ = ["CoterieConfig"]


class CoterieConfig(AppConfig):
    """Imports the `tasks.py` of each installed app."""

    name = "coterie.django"
    label = "coterie"

    def ready(self) -> None:
        if app.name != app_name():
            raise InvalidConfiguration(
                "coterie.django was imported before the setting COTERIE_APP was known",
                hint="import it later, and not in the settings",
            )
        autodiscover_modules("tasks")
        backend = f"{self.name}.backend"  # It needs Django 6.
        if any(each["BACKEND"].startswith(backend) for each in getattr(settings, "TASKS", {}).values()):
            import_module(backend).declare_queues()
