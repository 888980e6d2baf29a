"""Default settings, with a connection that is kept. Nothing here tunes Coterie or limits a wait."""

import os

_hosts = os.environ["DATABASE_HOSTS"]

SECRET_KEY = "only for a benchmark"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = [__package__, "coterie.django"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": _hosts,
        "PORT": os.environ["DATABASE_PORT"],
        "NAME": "coterie",
        "USER": "postgres",
        "CONN_MAX_AGE": 600,
        "OPTIONS": {"target_session_attrs": "read-write"} if "," in _hosts else {},
    }
}
