import os

import django

SECRET_KEY, DEBUG, ALLOWED_HOSTS, ROOT_URLCONF, STATIC_URL = "secret", True, ["*"], "mysite.urls", "/static/"
INSTALLED_APPS = [
    *(f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes", "messages", "sessions")),
    "django.contrib.staticfiles",
    "library",
]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
_PROCESSORS = ["django.template.context_processors.request"]
_PROCESSORS += [f"django.contrib.{name}.context_processors.{name}" for name in ("auth", "messages")]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {"context_processors": _PROCESSORS},
    }
]
_OPTIONS = {}
if django.VERSION >= (5, 1):
    _OPTIONS = {"transaction_mode": "IMMEDIATE"}
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db", "OPTIONS": _OPTIONS}}
if os.environ.get("WITH_POSTGRES"):
    DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}}
    DATABASES["default"]["CONN_MAX_AGE"] = int(os.environ.get("CONN_MAX_AGE", "0"))
    DATABASES["archive"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": "archive.db"}
    CELERY_BEAT_SCHEDULE = {"tick": {"task": "library.tasks.shelve", "schedule": 0.5, "args": ["tick"]}}
USE_TZ = True
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
if os.environ.get("WITH_BEAT"):
    INSTALLED_APPS += ["django_celery_beat"]
    CELERY_BEAT_SCHEDULER = "django_celery_beat.schedulers:DatabaseScheduler"
    CELERY_BEAT_MAX_LOOP_INTERVAL = 0.1
    CELERY_RESULT_BACKEND = "file://results"
if os.environ.get("WITH_AUDIT"):
    LOGGING = {
        "version": 1,
        "disable_existing_loggers": False,
        "handlers": {"file": {"class": "logging.FileHandler", "filename": "audit.log"}},
        "loggers": {"coterie.audit": {"handlers": ["file"], "level": "INFO"}},
    }

# The two settings.
INSTALLED_APPS += ["coterie.django"]
CELERY_BROKER_URL = "coterie://"
