"""The engine's URL and its bounds."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated
from urllib.parse import parse_qsl, urlencode, urlsplit, urlunsplit

from ...errors import InvalidConfiguration
from ...ports.engine import mask_url
from ...ports.ranges import Form, Timeout, check_fields
from ..common.urls import as_fields, split_url

__all__ = ["PostgresConfig"]

_SCHEMES = {"postgres", "postgresql"}
_OWN = {"schema", "timeout_s", "poll_s", "idle_poll_s", "prepared"}
_Schema = Annotated[str, Form(r"[a-z_][a-z0-9_]{0,62}", "a name of lower-case letters, digits and _")]


@dataclass(frozen=True, kw_only=True, slots=True)
class PostgresConfig:
    """The database's address and login, and the bounds that the client keeps. Validated on construction."""

    dsn: str = field(repr=False)
    """The URL for asyncpg: credentials, hosts, database, and options such as `sslmode` and `sslrootcert`."""
    schema: _Schema = "coterie"
    """The schema with the engine's tables and functions. The engine creates it if it is missing."""
    operation_timeout_s: Timeout = 10.0
    """How long a call is tried, on one connection after another, before it fails."""
    poll_s: Timeout = 0.02
    """The shortest pause between two looks for what other clients have written, unless a hint comes."""
    idle_poll_s: Timeout = 1.0
    """The longest such pause. It is twice as long while hints arrive, which they do not behind a pooler."""
    prepared: bool = True
    """Whether statements stay prepared. Must be off behind a pooler in transaction mode."""
    max_waiting: int = 65_536
    """How many operations may wait to be sent; more are refused."""
    max_batch: int = 512
    """How many operations one transaction holds at most."""
    max_batch_bytes: int = 8 * 1024 * 1024
    """How many bytes of values one transaction holds, unless a single operation has more."""

    def __post_init__(self) -> None:
        check_fields(self)

    @classmethod
    def from_url(cls, url: str) -> PostgresConfig:
        """Return the configuration for `postgresql://user:password@host:5432/database?sslmode=verify-full`.

        Several hosts, `host1:5432,host2:5432`, are tried until one takes writes. The options `schema`,
        `timeout_s`, `poll_s`, `idle_poll_s` and `prepared` (`on`, `off`) are for the engine, all others for
        asyncpg.
        """
        parts = split_url(url)
        if parts.scheme not in _SCHEMES or not parts.netloc or parts.fragment:
            raise InvalidConfiguration(
                f"{mask_url(url)!r} names no PostgreSQL database",
                hint="write postgresql://user:password@host:5432/database",
            )
        query = parse_qsl(parts.query, keep_blank_values=True)
        own = {name: value for name, value in query if name in _OWN}
        rest = urlencode([(name, value) for name, value in query if name not in _OWN])
        dsn = urlunsplit(("postgresql", parts.netloc, parts.path, rest, ""))
        return cls(dsn=dsn, **as_fields(cls, own))

    @property
    def address(self) -> str:
        """The URL of the database without a password and options, for messages."""
        parts = urlsplit(self.dsn)
        login, at, hosts = parts.netloc.rpartition("@")
        return f"postgresql://{login.partition(':')[0]}{at}{hosts}{parts.path}"

    @property
    def server_name(self) -> str:
        """What messages call the server: its address and the database, without credentials."""
        parts = urlsplit(self.dsn)
        return f"PostgreSQL at {parts.netloc.rpartition('@')[2]}{parts.path}"
