"""Importing this sets Django up. It is the target of commands: `coterie run coterie.django.setup`."""

import django
from django.db import connections

from .project import app

__all__ = ["app"]

django.setup()
connections.close_all()  # What an app has opened while it was loaded must not cross a fork.
