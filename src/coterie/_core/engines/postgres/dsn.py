"""Translates a URL that was written for libpq, SQLAlchemy or Prisma into one for asyncpg.

asyncpg sends every option that it does not know to the server, as a setting. So options that only tune
another client are dropped here. An option that demands security is never dropped: it is honoured or refused.
"""

import os
import ssl
from collections.abc import Mapping
from urllib.parse import SplitResult, quote, unquote, urlencode

from ...errors import InvalidConfiguration
from ...system.keepalives import LIBPQ_OPTIONS
from ...system.libpq import pair_hosts

_LIBPQ_TUNING = {
    "client_encoding",
    "connect_timeout",
    "fallback_application_name",
    "gssdelegation",
    "keepalives",
    "load_balance_hosts",
    "max_protocol_version",
    "sslcompression",
    *LIBPQ_OPTIONS,
}
_OTHER_TUNING = {
    "connection_limit",
    "pgbouncer",
    "pool_timeout",
    "prepared_statement_cache_size",
    "socket_timeout",
    "statement_cache_size",
    "supa",
}
"""Options of Prisma, SQLAlchemy and Supabase."""

_VERIFY = "sslmode=verify-full&sslrootcert=system (or the path of your provider's CA file)"
_UNSUPPORTED = {
    "channel_binding": f"authenticate the server with {_VERIFY}",
    "gssencmode": f"encrypt with {_VERIFY}",
    "hostaddr": "name the server as the host",
    "require_auth": f"authenticate the server with {_VERIFY}",
    "requirepeer": "protect the socket with the permissions of its directory",
    "requiressl": "use sslmode",
    "sslaccept": f"use {_VERIFY}",
    "sslcertmode": "require client certificates in pg_hba.conf",
    "sslcrldir": "use sslcrl=FILE",
    "sslidentity": "use sslcert=FILE&sslkey=FILE",
    "sslsni": "connect to an IP address, for which no server name is sent",
}
"""The options that asyncpg lacks, and what to do instead."""
_HARMLESS_VALUES = {
    "channel_binding": {"disable", "prefer"},
    "gssencmode": {"disable", "prefer"},
    "requiressl": {"0"},
    "sslaccept": {"accept_invalid_certs"},
    "sslcertmode": {"allow"},
    "sslsni": {"1"},
}
"""The values with which an unsupported option demands nothing."""
_VARIABLES = {
    "channel_binding": "PGCHANNELBINDING",
    "gssencmode": "PGGSSENCMODE",
    "hostaddr": "PGHOSTADDR",
    "require_auth": "PGREQUIREAUTH",
    "requirepeer": "PGREQUIREPEER",
    "service": "PGSERVICE",
    "sslcertmode": "PGSSLCERTMODE",
    "sslcrldir": "PGSSLCRLDIR",
}
"""Environment variables that libpq reads and asyncpg ignores."""
_SSL_MODES = {"true": "require", "false": "disable"}


def asyncpg_dsn(parts: SplitResult, given: Mapping[str, str]) -> str:
    """Return asyncpg's URL for the database at `parts`, with the connection options `given`.

    Raises `InvalidConfiguration` for an option that cannot be honoured.
    """
    options = {name: os.environ.get(variable, "") for name, variable in _VARIABLES.items()}
    options.update(given)
    options = _supported(options)
    if "ssl" in options:
        mode = options.pop("ssl")
        options.setdefault("sslmode", _SSL_MODES.get(mode, mode))
    if options.get("sslrootcert", os.environ.get("PGSSLROOTCERT")) == "system":
        _trust_system_authorities(options)
    login, at, hosts = parts.netloc.rpartition("@")
    login = login.replace("@", "%40")  # Some of Azure's user names are `user@server`.
    if "host" in options:
        hosts = _replace_hosts(hosts, options)
    user, _, password = login.partition(":")
    _check_not_overridden(options, user=user, password=password, dbname=parts.path[1:])
    for host in filter(None, hosts.split(",")):
        _, colon, port = host.rpartition("]")[2].partition(":")
        _check_not_overridden(options, port=port if colon else os.environ.get("PGPORT", "5432"))
    dsn = f"postgresql://{login}{at}{hosts}{parts.path}"
    if options:
        dsn += f"?{urlencode(options)}"
    return dsn


def _check_not_overridden(options: Mapping[str, str], **parts: str) -> None:
    """Refuse an option that libpq would prefer to a part of the URL. asyncpg ignores it."""
    for name, part in parts.items():
        if part and options.get(name, unquote(part)) != unquote(part):
            raise InvalidConfiguration(
                f"the URL's option {name} contradicts the {name} that the rest of the URL gives or implies, "
                "and clients differ in which wins",
                hint="remove the option, and write postgresql://user:password@host:port/database",
            )


def _supported(options: Mapping[str, str]) -> dict[str, str]:
    """Return the options to pass on to asyncpg."""
    supported = {}
    for name, value in options.items():
        if not value or name in _LIBPQ_TUNING or name in _OTHER_TUNING:
            continue
        if name not in _UNSUPPORTED:
            supported[name] = value
        elif value not in _HARMLESS_VALUES.get(name, ()):
            raise InvalidConfiguration(
                f"Coterie's PostgreSQL driver, asyncpg, does not support the option {name}={value}",
                hint=f"remove it from the URL, the database's settings or the PG* variables, and "
                f"{_UNSUPPORTED[name]}",
            )
    return supported


def _trust_system_authorities(options: dict[str, str]) -> None:
    """Implement libpq's `sslrootcert=system`, which asyncpg would take for a file name."""
    mode = options.setdefault("sslmode", "verify-full")
    if mode != "verify-full":
        raise InvalidConfiguration(
            f"with sslrootcert=system, sslmode={mode} would accept the certificate of any server",
            hint="use sslmode=verify-full",
        )
    file = ssl.get_default_verify_paths().cafile
    if not file:
        raise InvalidConfiguration(
            "sslrootcert=system needs the system's file of CA certificates, which was not found",
            hint="set SSL_CERT_FILE, or use sslrootcert=FILE",
        )
    options["sslrootcert"] = file


def _replace_hosts(hosts: str, options: dict[str, str]) -> str:
    """Remove the option `host`, and return it as the URL's hosts. It takes precedence, as in libpq."""
    port = hosts.rpartition(":")[2]
    if port.isdecimal():
        options.setdefault("port", port)
    names = options.pop("host")
    ports = options.pop("port", "")
    pairs = pair_hosts(names, ports)
    if pairs is None:
        raise InvalidConfiguration(
            f"the database has {names.count(',') + 1} hosts but {ports.count(',') + 1} ports",
            hint="give one port, or one for each host",
        )
    addresses = []
    for name, port in pairs:
        address = quote(name, safe="")
        if name.count(":") == 1 and not name.startswith("/"):  # SQLAlchemy writes `host=name:port`.
            address = name
        elif port:
            address += f":{port}"
        addresses.append(address)
    return ",".join(addresses)
