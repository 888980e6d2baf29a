"""Decides which error messages belong to one group. `postgres/run_search.py` does the same in SQL.

Messages have the same fingerprint if their first 200 characters differ only in words with a digit or an `@`,
and they name the same HTTP status. The expressions must mean the same in Python and in PostgreSQL.
"""

import re
from functools import lru_cache
from hashlib import sha256

COMPARED_CHARS = 200
ID = "[A-Za-z_.+-]*[0-9@][A-Za-z0-9@_.+-]*"
STATUS_CODE = "([45][0-9][0-9])(?:[^A-Za-z0-9]|$)"
HTTP_STATUS = f"(?:^|HTTP|[Ss]tatus|[Cc]ode|[Ee]rror|answered|returned)[ :='(]*{STATUS_CODE}"
MAX_FINGERPRINTS = 5
"""How many fingerprints of one task, status and class get a group each. The rarer ones share one more."""


@lru_cache
def fingerprint_of(message: str) -> str:
    """Return eight hexadecimal digits."""
    start = message[:COMPARED_CHARS]
    status = re.search(HTTP_STATUS, start)
    pattern = re.sub(ID, "*", start) + (status[1] if status else "")
    return sha256(pattern.encode()).hexdigest()[:8]
