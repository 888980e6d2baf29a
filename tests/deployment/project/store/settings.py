"""Nothing here names an engine or tunes a timeout."""

import os

SECRET_KEY = "only for a test"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "store.urls"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    "default": {
        "ENGINE": os.environ.get("DATABASE_BACKEND", "django.db.backends.postgresql"),
        "HOST": os.environ["DATABASE_HOST"],
        "PORT": os.environ["DATABASE_PORT"],
        "NAME": "coterie",
        "USER": "postgres",
    }
}
INSTALLED_APPS = ["store", *os.environ["MORE_APPS"].split()]

INSTALLED_APPS += ["coterie.django"]
CELERY_BROKER_URL = "coterie://"
