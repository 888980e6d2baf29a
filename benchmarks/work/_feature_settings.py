"""The settings of the Django projects of `features.py`. Their database is also Coterie's engine."""

import os
from urllib.parse import urlsplit

_url = urlsplit(os.environ["FEATURE_POSTGRES"])

SECRET_KEY = "-"
INSTALLED_APPS = ["coterie.django"]
if "FEATURE_REDIS" in os.environ:  # Only the project with Celery has a result backend.
    CELERY_BROKER_URL = "coterie://"
    COTERIE_CELERY = f"{__package__}._feature_celery:celery"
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
