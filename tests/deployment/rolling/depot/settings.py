from books.settings import *  # noqa: F403

INSTALLED_APPS = ["books", "depot", "coterie.django"]
COTERIE_APP = "depot"
