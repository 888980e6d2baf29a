"""A temporary PostgreSQL server for tests. The simulator starts its servers with the same modules."""

from .temporary import temporary_postgres

__all__ = ["temporary_postgres"]
