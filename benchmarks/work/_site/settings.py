"""The project's settings. Its database is also Coterie's engine."""

import os
from urllib.parse import urlsplit

_url = urlsplit(os.environ["COTERIE_ENGINE"])

SECRET_KEY = "-"
CELERY_BROKER_URL = os.environ["SITE_BROKER"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": _url.path.removeprefix("/"),
        "USER": _url.username,
        "HOST": _url.hostname,
        "PORT": _url.port,
        "CONN_MAX_AGE": 600,
    }
}
INSTALLED_APPS = ["benchmarks.work._site"]
if os.environ["SITE_SYSTEM"] not in {"none", "celery"}:
    INSTALLED_APPS.append("coterie.django")
