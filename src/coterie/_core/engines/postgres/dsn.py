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
    "uselibpqcompat",
    "workaround",
}
"""Options of Prisma, SQLAlchemy, node-postgres, Supabase and Vercel."""

_AUTHENTICATING = ("channel_binding", "gssencmode", "require_auth", "sslaccept")
"""The options that asyncpg lacks, and whose purpose a verified certificate serves too."""
_UNSUPPORTED = {
    "hostaddr": "name the server as the host",
    "requirepeer": "protect the socket with the permissions of its directory",
    "requiressl": "use sslmode",
    "sslcertmode": "require client certificates in pg_hba.conf",
    "sslcrldir": "use sslcrl=FILE",
    "sslidentity": "use sslcert=FILE&sslkey=FILE",
    "sslsni": "connect to an IP address, for which no server name is sent",
}
"""Further options that asyncpg lacks, and what to do instead."""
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
_SSL_MODES = {"true": "require", "false": "disable", "no-verify": "require"}
"""libpq's modes for those of other clients."""
_SECRETS = {"password", "sslpassword"}


def asyncpg_dsn(parts: SplitResult, given: Mapping[str, str]) -> str:
    """Return asyncpg's URL for the database at `parts`, with the connection options `given`.

    Raises `InvalidConfiguration` for an option that cannot be honoured.
    """
    options = {name: os.environ.get(variable, "") for name, variable in _VARIABLES.items()}
    options.update(given)
    _name_the_host(parts, options)
    _check_no_other_authentication(parts, options)
    options = _supported(options)
    if mode := options.pop("ssl", ""):
        options.setdefault("sslmode", mode)
    if mode := options.get("sslmode", ""):
        options["sslmode"] = _SSL_MODES.get(mode, mode)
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


def _name_the_host(parts: SplitResult, options: dict[str, str]) -> None:
    """Take the host from pg8000's `unix_sock`, or from a lone `hostaddr`, as in the URLs of Cloud SQL."""
    has_host = (
        parts.netloc.rpartition("@")[2].partition(":")[0] or options.get("host") or os.environ.get("PGHOST")
    )
    if options.get("unix_sock"):
        options["host"] = options.pop("unix_sock")
    elif options["hostaddr"] and not has_host:
        options["host"] = options.pop("hostaddr")


def _check_no_other_authentication(parts: SplitResult, options: Mapping[str, str]) -> None:
    """Refuse a check of the server that asyncpg lacks, and give the URL that checks its certificate instead.

    That is another guarantee, so the user has to choose it.
    """
    lacking = [name for name in _AUTHENTICATING if _demands(name, options.get(name, ""))]
    if not lacking:
        return
    pairs = [each.partition("=") for each in parts.query.split("&") if each]
    kept = {name: value for name, _, value in pairs if name not in {*lacking, "ssl"}}
    kept |= dict.fromkeys(kept.keys() & _SECRETS, "PASSWORD")
    kept |= {name: "" for name in lacking if os.environ.get(_VARIABLES.get(name, ""))}
    kept["sslmode"] = "verify-full"
    if not os.environ.get("PGSSLROOTCERT"):
        kept.setdefault("sslrootcert", "system")
    if "host" in kept:  # SQLAlchemy repeats this option.
        kept["host"] = ",".join(value for name, _, value in pairs if name == "host")
    login, at, hosts = parts.netloc.rpartition("@")
    user, colon, _ = login.partition(":")
    query = "&".join(f"{name}={value}" for name, value in kept.items())
    url = f"{parts.scheme}://{user}{colon and ':PASSWORD'}{at}{hosts}{parts.path}?{query}"
    found = "&".join(f"{name}={options[name]}" for name in lacking)
    raise InvalidConfiguration(
        f"Coterie's PostgreSQL driver, asyncpg, does not support the option {found}",
        hint=f"check the server's certificate instead, with COTERIE_ENGINE='{url}'. "
        "If your provider has its own CA, set sslrootcert to the path of its file",
    )


def _demands(name: str, value: str) -> bool:
    return bool(value) and value not in _HARMLESS_VALUES.get(name, ())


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
        if name in _AUTHENTICATING:
            continue  # Its value demands nothing.
        if name not in _UNSUPPORTED:
            supported[name] = value
        elif _demands(name, value):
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
