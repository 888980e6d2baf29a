"""Creates the Coterie app for the Django project in this process."""

import os

from django.conf import ENVIRONMENT_VARIABLE, settings
from django.utils.module_loading import import_string

from coterie import App, PayloadCodec
from coterie._core.kernel.command_line import CommandLine

from .framework import TARGET, Django, django_of
from .tables import DjangoTables

__all__ = ["SIMULATED", "TARGET", "app", "app_name", "db", "framework"]

SIMULATED = f"{__package__}.simulation"
"""The module that `coterie sim` imports to load the project."""


def _setting(name: str, default: str) -> str:
    has_settings = settings.configured or ENVIRONMENT_VARIABLE in os.environ
    return getattr(settings if has_settings else None, name, default)


def app_name() -> str:
    """Return the `COTERIE_APP` setting. Projects that share an engine need different app names."""
    return _setting("COTERIE_APP", "django")


def _payload_codec() -> PayloadCodec | None:
    """Return the object whose dotted path is in the setting `COTERIE_PAYLOAD_CODEC`."""
    path = _setting("COTERIE_PAYLOAD_CODEC", "")
    codec: PayloadCodec | None = import_string(path) if path else None
    return codec


app: App = App(app_name(), payload_codec=_payload_codec())
framework: Django = django_of(app)
db: DjangoTables = DjangoTables(app)

app.state(CommandLine).launcher = "python manage.py"
