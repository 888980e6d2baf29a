"""Coterie in a Django project: `INSTALLED_APPS += ["coterie.django"]`.

`app` is the project's `App`, and `db` is its database `default`. Declare tasks in the `tasks.py` of any
installed app, and start a node with `manage.py coterie run`.
"""

from .project import app, db
from .tables import DjangoTables

__all__ = ["DjangoTables", "app", "db"]
