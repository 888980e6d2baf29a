from books.settings import *  # noqa: F403

INSTALLED_APPS = ["books", "shop", "coterie.django"]
CELERY_BROKER_URL = "coterie://"
