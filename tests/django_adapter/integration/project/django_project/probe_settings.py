"""The example shop, with a second database and an app that tries everything else."""

import django
from settings import *  # noqa: F403
from settings import DATABASES, INSTALLED_APPS

COTERIE_APP = "probe"
INSTALLED_APPS += ["probe"]
DATABASES["other"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": "other.sqlite3"}
if django.VERSION >= (6,):
    TASKS = {"default": {"BACKEND": "coterie.django.backend.Backend", "QUEUES": ["default", "single"]}}
