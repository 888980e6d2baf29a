"""A database backend that fetches the password for each connection, as those for IAM tokens do."""

import os
from pathlib import Path

from django.db.backends.postgresql import base


class DatabaseWrapper(base.DatabaseWrapper):
    def get_connection_params(self):
        password = Path(os.environ["ORACLE"], "password").read_text()
        return super().get_connection_params() | {"password": password}
