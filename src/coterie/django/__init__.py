"""Integrates Coterie with a Django project: `INSTALLED_APPS += ["coterie.django"]`.

`app` is the project's `App`, and `db` is the handle of the project's `default` database. Declare tasks in the
`tasks.py` of any installed app, and start a node with `manage.py coterie run`.

Coterie uses Django's own database connections. `db.start` inserts a row into an outbox table, so a task
starts if and only if the surrounding transaction commits. The backend for `django.tasks` (`backend`) and the
Celery integration (`celery`) use the same outbox.

Start reading at `tables`, which defines the methods of `db`, and at `project`, which creates `app`.
"""

try:
    from .project import app, db
    from .tables import DjangoTables
except ModuleNotFoundError as _error:
    if _error.name != "django":  # Some other module is missing, such as the project's settings.
        raise
    raise ModuleNotFoundError(f"{_error}: pip install 'coterie[django]'", name=_error.name) from _error

__all__ = ["DjangoTables", "app", "db"]
