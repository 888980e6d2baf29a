"""Coterie in a Django project: `INSTALLED_APPS += ["coterie.django"]`.

`app` is the project's `App`, and `db` is its database `default`. Declare tasks in the `tasks.py` of any
installed app, and start a node with `manage.py coterie run`.
"""

try:
    from .project import app, db
    from .tables import DjangoTables
except ModuleNotFoundError as _error:
    if _error.name != "django":  # Such as the project's settings.
        raise
    raise ModuleNotFoundError(f"{_error}: pip install 'coterie[django]'", name=_error.name) from _error

__all__ = ["DjangoTables", "app", "db"]
