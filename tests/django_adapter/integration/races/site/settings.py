"""A project that knows nothing of Coterie."""

import json
import os

SECRET_KEY = "for tests"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "shop"]
MIGRATION_MODULES = {"auth": None, "contenttypes": None}
DATABASES = {"default": json.loads(os.environ["DATABASE"])}
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
ROOT_URLCONF = "shop.views"
USE_TZ = True
MEDIA_ROOT = "media"
