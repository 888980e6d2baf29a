"""The indexes that the engine's tables must have. Without one, everything works, but ever more slowly."""

import re

from .scripts import read_script

VALID_INDEXES = """
SELECT relname::text FROM pg_index JOIN pg_class ON pg_class.oid = indexrelid
WHERE relnamespace = 'coterie'::regnamespace AND indisvalid
"""
_INDEX = re.compile(r"^CREATE INDEX (?:CONCURRENTLY )?(?:IF NOT EXISTS )?(\w+) ([^;]+);", re.MULTILINE)


def missing_indexes(valid: set[str], *, is_migrated: bool) -> dict[str, str]:
    """Return the statement that builds each missing index, by name. Those of a pending migration are not."""
    wanted = dict(_INDEX.findall(read_script("tables.sql")))
    pending = set() if is_migrated else dict(_INDEX.findall(read_script("additions.sql"))).keys()
    return {
        name: f"CREATE INDEX CONCURRENTLY IF NOT EXISTS {name} {definition};"
        for name, definition in wanted.items()
        if name not in valid and name not in pending
    }
