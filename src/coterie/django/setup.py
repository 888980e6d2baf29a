"""Sets up Django when imported. This module is the target of commands: `coterie run coterie.django.setup`."""

import os

import django
from django.conf import ENVIRONMENT_VARIABLE, settings
from django.db import connections

from coterie.errors import InvalidConfiguration

from .project import app, framework

__all__ = ["app"]

if not settings.configured and not os.environ.get(ENVIRONMENT_VARIABLE):
    raise InvalidConfiguration(
        "Django's settings are not configured",
        hint=f"run `manage.py coterie` without the argument {__name__}, or set {ENVIRONMENT_VARIABLE}",
    )
django.setup()
framework.discover()
for _each in connections.all(initialized_only=True):
    # A connection that an app opened while it was loading must not be inherited by a forked process.
    if _each.connection is not None:
        _each.close()
