"""The conventions of libpq and PostgreSQL that both the engine and the application's connections follow."""

import re

# Errors in connecting are known by their words: libpq gives them no code, and PgBouncer gives all the same.
REFUSED_LOGIN = re.compile(
    r"authentication failed|no password supplied|pg_hba\.conf|not permitted to log in|no such user"
    r'|role ".*" does not exist|permission denied for database'
)
UNKNOWN_DATABASE = re.compile(r'no such database|database ".*" does not exist')
TLS_NOT_OFFERED = re.compile("does not support SSL|rejected SSL upgrade")
_BAD_CERTIFICATE = re.compile(
    r'certificate verify failed|does not match host name|certificate file ".*" does not exist'
)
_TEMPORARY = re.compile("too many connections|not currently accepting")
_QUOTE = '["«»„“”「」]'


def is_misconfiguration(error: BaseException) -> bool:
    """Return whether an error in connecting is due to a wrong login, database or TLS setting."""
    causes = (REFUSED_LOGIN, UNKNOWN_DATABASE, TLS_NOT_OFFERED, _BAD_CERTIFICATE)
    return any(cause.search(str(error)) for cause in causes) or _quotes_login(error)


def _quotes_login(error: BaseException) -> bool:
    """Return whether the server quotes the user or the database, as its refusals do in any language."""
    connection = getattr(error, "pgconn", None)  # psycopg has it for an error in connecting.
    answer = str(error).partition("\n")[0].partition(" failed: ")[2].rpartition(" failed: ")[2]
    if connection is None or _TEMPORARY.search(answer):
        return False
    names = (re.escape(each.decode(errors="replace")) for each in (connection.user, connection.db))
    return re.search(rf"{_QUOTE}\s?(?:{'|'.join(names)})\s?{_QUOTE}", answer) is not None


def pair_hosts(hosts: str, ports: str) -> list[tuple[str, str]] | None:
    """Return each of the comma-separated `hosts` with its port, or None if their numbers do not match.

    A single port applies to all hosts. An empty one stands for the default.
    """
    names = hosts.split(",")
    numbers = ports.split(",")
    if len(numbers) == 1:
        numbers *= len(names)
    if len(numbers) != len(names):
        return None
    return list(zip(names, numbers, strict=True))
