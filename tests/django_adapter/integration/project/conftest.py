"""The databases are those on which the core tests its own tables."""

from core.sql.conftest import urls

__all__ = ["urls"]
