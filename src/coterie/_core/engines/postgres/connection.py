"""How a connection to the database is made, and what its errors mean.

A connection whose statement is late is dropped, but a backend that waits for a lock does not notice that. So
each new connection first cancels the engine's statements that have waited for long, whoever has sent them.
Unlike a setting of the session, that works through a pooler, and also for a process that is gone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import asyncpg

from ...errors import CoterieError, InvalidConfiguration, Outcome, PermissionDenied, Unavailable
from ...ports.forks import keep_transport_from_children
from .config import PostgresConfig

__all__ = ["STUCK_S", "connect", "connect_errors", "connect_options", "error_of", "tag_of", "text_of"]

STUCK_S = 1.5
"""Longer than a commit waits for a lock. If one were cancelled, it might not wait for its standbys."""
_CANCEL_STUCK = f"""
SELECT pg_cancel_backend(pid) FROM pg_stat_activity JOIN pg_locks USING (pid)
WHERE datname = current_database() AND usename = session_user AND starts_with(query, '{{tag}}')
  AND waitstart < clock_timestamp() - interval '{STUCK_S} s'
"""  # noqa: S608 - constants

_LOCKED = """
SELECT format('the table %s is locked by the process %s', relation::regclass, pid)
FROM pg_locks JOIN pg_class ON pg_class.oid = relation
WHERE database = (SELECT oid FROM pg_database WHERE datname = current_database())
  AND relnamespace = to_regnamespace('{schema}') AND relkind = 'r' AND granted
  AND mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')
"""

_REFUSES_CONNECTIONS = ("53300", "57P03", "57P01", "57P02")
"""While connecting: too many connections, starting up, shutting down."""

_NOT_PREPARED = ("26000", "42P05")
"""A prepared statement is missing or exists already: a pooler has changed the connection."""


async def connect(config: PostgresConfig, deadline: float) -> tuple[Any, str]:
    """Connect, once. Return the connection, and what to say if somebody has locked a table of the engine.

    Raises `Unavailable`, `PermissionDenied` or `InvalidConfiguration`.
    """
    locked = ""
    with connect_errors(config):
        async with asyncio.timeout_at(deadline):
            connection = await asyncpg.connect(timeout=None, **connect_options(config))
            try:
                keep_transport_from_children(connection._transport)  # noqa: SLF001 - asyncpg has no other way
                with suppress(asyncpg.InsufficientPrivilegeError):  # Some hosts hide the activity.
                    await connection.execute(_CANCEL_STUCK.format(tag=tag_of(config)))
                    locked = await connection.fetchval(_LOCKED.format(schema=config.schema)) or ""
            except BaseException:
                connection.terminate()
                raise
    return connection, locked


def tag_of(config: PostgresConfig) -> str:
    """Return what the engine's statements begin with."""
    return f"/* Coterie in {config.schema} */ "


def connect_options(config: PostgresConfig) -> dict[str, Any]:
    """Return what asyncpg is to be told to connect."""
    several = "," in config.dsn.partition("//")[2].partition("/")[0]
    return {
        "dsn": config.dsn,
        "statement_cache_size": 100 if config.prepared else 0,
        **({"target_session_attrs": "read-write"} if several else {}),
    }


@contextmanager
def connect_errors(config: PostgresConfig) -> Iterator[None]:
    """Raise what an error means: `Unavailable`, `PermissionDenied` or `InvalidConfiguration`."""
    try:
        yield
    except (asyncpg.InvalidPasswordError, asyncpg.InvalidAuthorizationSpecificationError) as error:
        raise PermissionDenied(
            f"{config.server_name} refuses the login: {error}",
            hint="look at the user and the password of the URL, and at pg_hba.conf",
        ) from error
    except asyncpg.InvalidCatalogNameError as error:
        raise InvalidConfiguration(
            f"{config.server_name}: {error}", hint="create it, or name another in the URL"
        ) from error
    except asyncpg.PostgresError as error:
        raise error_of(error, config, Outcome.NOT_APPLIED) from error
    except (ValueError, asyncpg.ClientConfigurationError) as error:
        raise InvalidConfiguration(f"the URL of {config.server_name} cannot be used: {error}") from error
    except (OSError, asyncpg.InterfaceError, asyncpg.InternalClientError) as error:
        raise Unavailable(
            f"{config.server_name} cannot be reached: {text_of(error)}",
            hint="is it running, and is the URL right?",
            outcome=Outcome.NOT_APPLIED,
        ) from error


def error_of(error: asyncpg.PostgresError, config: PostgresConfig, outcome: Outcome) -> CoterieError:
    """Return the error to raise for one of the server, which has rolled the statement back."""
    state = error.sqlstate or ""
    text = f"{config.server_name}: {error}"
    if state.startswith("42501"):
        return PermissionDenied(
            text, hint="grant the user what it needs in the engine's schema", outcome=outcome
        )
    if state.startswith(("3F", "42P01", "42883")):
        return Unavailable(
            text, hint="were the engine's tables dropped? Start the node again", outcome=outcome
        )
    if state in _NOT_PREPARED:
        return InvalidConfiguration(
            f"the pooler before {config.server_name} does not keep prepared statements",
            hint="add prepared=off to the URL",
            outcome=outcome,
        )
    if state in _REFUSES_CONNECTIONS:
        return Unavailable(text, hint="it takes no connections at the moment", outcome=outcome)
    return Unavailable(text, outcome=outcome)


def text_of(error: Exception) -> str:
    """Return the message of an error of the driver, or else its name."""
    return str(error) or type(error).__name__
