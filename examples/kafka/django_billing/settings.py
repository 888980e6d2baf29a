"""The settings of the service. With PGDATABASE, it uses the PostgreSQL that libpq's variables name."""

import os

INSTALLED_APPS = ["coterie.django", "billing"]
SECRET_KEY = os.environ.get("SECRET_KEY", "only for this example")
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
USE_TZ = True

DATABASES: dict[str, dict[str, object]] = {
    "default": {
        "ENGINE": f"django.db.backends.{'postgresql' if 'PGDATABASE' in os.environ else 'sqlite3'}",
        "NAME": os.environ.get("PGDATABASE", "billing.sqlite3"),
        "CONN_MAX_AGE": 60,
        "CONN_HEALTH_CHECKS": True,
    }
}
