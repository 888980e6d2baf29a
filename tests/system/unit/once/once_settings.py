"""Django's settings for `program.py`."""

import os

from sqlalchemy import make_url

_URL = make_url(os.environ["DJANGO_URL"])
_ENGINE = "sqlite3" if _URL.get_backend_name() == "sqlite" else "postgresql"
_LOGIN = {"HOST": _URL.host, "PORT": _URL.port, "USER": _URL.username, "PASSWORD": _URL.password}

DATABASES = {"default": {"ENGINE": f"django.db.backends.{_ENGINE}", "NAME": _URL.database, **_LOGIN}}
INSTALLED_APPS = ["coterie.django"]
