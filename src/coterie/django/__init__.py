"""Coterie in a Django project: `INSTALLED_APPS += ["coterie.django"]`.

`app` is the project's `App`, and `db` is its database `default`. Declare tasks in the `tasks.py` of any
installed app, and start a node with `manage.py coterie run`.
"""

try:
    from .project import app, db
    from .tables import DjangoTables
except ModuleNotFoundError as error:
    if error.name != "django":  # Such as the project's settings.
        raise
    raise ModuleNotFoundError(f"{error}: pip install 'coterie[django]'", name=error.name) from error

__all__ = ["DjangoTables", "app", "db"]
