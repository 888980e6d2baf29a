"""The databases are those on which the core tests its own tables."""

from core.integration.tables.conftest import urls

__all__ = ["urls"]
