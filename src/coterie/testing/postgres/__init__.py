"""A temporary PostgreSQL server for tests.

Start with `temporary`, which has the context manager. The simulator starts its servers with the same modules:
`programs` finds the PostgreSQL executables, and `folder` manages the data directory.
"""

from .temporary import temporary_postgres

__all__ = ["temporary_postgres"]
